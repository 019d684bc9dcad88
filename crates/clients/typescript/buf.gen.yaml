version: v2
clean: true
inputs:
  - directory: ../../../proto
    exclude_paths: [../../../proto/cirrus/internal]
plugins:
  - local: protoc-gen-es
    out: src/generated
    opt: [target=ts, import_extension=js]
  # The client itself only asks for the status. With the whole service, each browser would load all messages for operators.
  - local: protoc-gen-es
    out: src/generated/status
    opt: [target=ts, import_extension=js]
    types: [cirrus.v1.Cluster.Status]
