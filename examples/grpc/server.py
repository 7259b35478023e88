"""A gRPC server with the standard health service: `python server.py NAME ADDRESS`."""

import sys
from concurrent.futures import ThreadPoolExecutor

import grpc
from grpc_health.v1 import health, health_pb2_grpc

messages, services = grpc.protos_and_services("greeter.proto")
name, address = sys.argv[1:]


class Greeter(services.GreeterServicer):
    """Implements the service in greeter.proto."""

    def Greet(self, request, context):  # noqa: N802
        """Return a greeting and the name of this server."""
        return messages.GreetResponse(greeting=f"Hello, {request.name}!", server=name)


server = grpc.server(ThreadPoolExecutor(4))
services.add_GreeterServicer_to_server(Greeter(), server)
health_pb2_grpc.add_HealthServicer_to_server(health.HealthServicer(), server)
server.add_insecure_port(address)
server.start()
server.wait_for_termination()
