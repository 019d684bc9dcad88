# Messages between nodes and on disks may be renamed, but their encoding must stay compatible with the last release.
version: v2
breaking:
  use: [WIRE]
  ignore_only:
    # Since 0.2.0, `QueryResult.sql_get_schema` has got another type with the same encoding, but buf only compares the names of types.
    # Remove this once 0.3.0 is the last release.
    FIELD_WIRE_COMPATIBLE_TYPE: [cirrus/internal/v1/node.proto]
