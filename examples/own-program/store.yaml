name: store
image: store:dev
replicas: 3
env: {COPIES_MIN: "${copies}"}
terminationGracePeriodSeconds: 0
