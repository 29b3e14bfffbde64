# Sends the requests for fetch.localhost to the function.
name: fetch
match:
  hosts: [fetch.localhost]
backends:
  - service: fetch
