rules:
  - {id: redis-client, tenant: shop, from: {workload: redis}, to: {workload: redis, port: client}}
  - {id: redis-bus, tenant: shop, from: {workload: redis}, to: {workload: redis, port: bus}}
