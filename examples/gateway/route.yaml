# Sends a tenth of the requests to the canary of `web`, while it has one. In a root shell:
#
#   skerry dev --detach --gateway-port 8080
#   skerry run examples/gateway/web.yaml --wait
#   skerry route apply examples/gateway/route.yaml
#   sed s/v1/v2/ examples/gateway/web.yaml | skerry run - --wait
#   for i in $(seq 100); do curl -s localhost:8080; done | sort | uniq -c
#   skerry job promote web
name: web
match:
  hosts: [localhost, 127.0.0.1]
backends:
  - {service: web, revision: stable, weight: 90}
  - {service: web, revision: canary, weight: 10}
