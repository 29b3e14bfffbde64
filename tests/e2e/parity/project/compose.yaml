# test_docker_parity.py runs this project under Docker and under Skerry.
x-common: &common
  image: ${IMAGE}
  stop_grace_period: 1s
  networks: [back]

services:
  # It keeps the default names and limits, and watches the others.
  plain:
    <<: *common
    environment: {SELF: plain}
    links: ["my_db:linked"]
    depends_on: [my_db]

  # It is killed and paused.
  my_db:
    <<: *common
    hostname: db1.east.test
    container_name: ${COMPOSE_PROJECT_NAME}.db
    environment: {SELF: my_db, cluster.name: "a b", EMPTY: "", FROM_IMAGE: replaced}
    extra_hosts: ["elsewhere:192.0.2.1"]
    mem_limit: 200m
    cpus: 1.5
    pids_limit: 300
    shm_size: 32m
    ulimits:
      nofile: {soft: 500, hard: 900}
      memlock: 65536
      core: {soft: 0, hard: 1024}
      data: 4000000000
    tmpfs: [/scratch]
    volumes: ["data:/named", /anonymous, "./settings:/settings", "./fixed:/fixed:ro"]
    networks:
      back: {aliases: [members, Primary.Example.Test]}

  confined.app:
    <<: *common
    hostname: App_1
    domainname: west.test
    environment: {SELF: members}
    user: postgres
    group_add: [redis, "4321"]
    working_dir: /var/log
    read_only: true
    cap_drop: [ALL]
    networks:
      back: {aliases: [members]}

  worker:
    <<: *common
    scale: 2

  outsider:
    <<: *common
    networks: [front]

networks:
  back: {internal: true}
  front: {internal: true}

volumes:
  data:
