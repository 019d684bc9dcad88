from lightcloud import LightCloud

lightcloud = LightCloud()  # replaces the configuration of lookup nodes and storage nodes

print(lightcloud.get("ada"))
print(lightcloud.incr("hits"))
lightcloud.list_add("hello", ["4", "5"], limit=300)
print(lightcloud.list_get("hello"))
