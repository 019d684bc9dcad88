version: v2
clean: true
inputs:
  - directory: ../../../proto
    exclude_paths: [../../../proto/cirrus/internal]
plugins:
  - local: protoc-gen-es
    out: src/generated
    opt: [target=ts, import_extension=js]
  # The client itself only asks for the status, and calls procedures. With these whole services, each browser would load all messages for
  # operators.
  - local: protoc-gen-es
    out: src/generated/application
    opt: [target=ts, import_extension=js]
    types: [cirrus.v1.Cluster.Status, cirrus.v1.Procedures.Call, cirrus.v1.Live]
    include_imports: true
