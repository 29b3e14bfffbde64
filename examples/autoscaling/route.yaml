# Sends the requests for elastic.localhost to the autoscaled service.
name: elastic
match:
  hosts: [elastic.localhost]
backends:
  - service: elastic
