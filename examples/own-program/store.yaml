name: store
image: local/store:1
replicas: 3
env: {COPIES_MIN: "${copies}"}
terminationGracePeriodSeconds: 0
