# Messages between nodes and on disks may be renamed, but their encoding must stay compatible with the last release.
version: v2
breaking:
  use: [WIRE]
