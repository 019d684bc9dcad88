"""Calls incr.lua over plain gRPC. README.md shows how to run this. The client is generated from proto/ at the start."""

import sys

import grpc

messages, services = grpc.protos_and_services("cirrus/v1/procedures.proto")
procedures = services.ProceduresStub(grpc.insecure_channel(sys.argv[1]))
request = messages.CallRequest(procedure="incr.incr", key=b"visits", args=[b"5"])
print(procedures.Call(request).result.decode())
