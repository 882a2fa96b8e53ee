# The pods of this node. The agent reloads this file. See docs/reference/endpoints.md.
endpoints: []
# endpoints:
#   - workload_id: web
#     tenant: shop
#     pod_uid: web-1
#     workload_ip: 10.64.3.21
#     guest: { image: "redis:7", user: redis }
