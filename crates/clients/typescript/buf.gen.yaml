version: v2
clean: true
inputs:
  - directory: ../../../proto
    exclude_paths: [../../../proto/cirrus/internal]
plugins:
  - local: protoc-gen-es
    out: src/generated
    opt: [target=ts, import_extension=js]
  # The client itself imports only these. With all of `Cluster` and `Procedures`, each browser would load the messages for operators.
  - local: protoc-gen-es
    out: src/generated/application
    opt: [target=ts, import_extension=js]
    types: [cirrus.v1.Cluster.Status, cirrus.v1.Procedures.Call, cirrus.v1.Live, cirrus.v1.KeyValue, cirrus.v1.Sql]
    include_imports: true
