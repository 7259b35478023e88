"""The client side of the proxy: HTTP/1 connections, HTTP/2 streams and admission control."""
