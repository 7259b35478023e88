"""Makes ten calls on one channel, and counts them by server: `python client.py ADDRESS`."""

import sys
from collections import Counter

import grpc

messages, services = grpc.protos_and_services("greeter.proto")

with grpc.insecure_channel(sys.argv[1]) as channel:
    greeter = services.GreeterStub(channel)
    responses = [greeter.Greet(messages.GreetRequest(name="world"), timeout=30) for _ in range(10)]
print(dict(Counter(sorted(response.server for response in responses))))
