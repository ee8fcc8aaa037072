# The app of the samples. Only `clock` runs; `web` is there for its many keys.
name: shop
services:
  clock:
    provider: {type: process, options: {command: sleep 300}}
    environment: {WORD: one}
    secrets: [password]
  web:
    provider: {type: process, options: {command: sleep 300}}
    user: nobody
    environment: {TOKEN: 'secret://token'}
    depends_on: {clock: {condition: service_started}}
    healthcheck: {test: [CMD, 'true'], interval: 2s, retries: 4}
    restart: on-failure:3
    stop_grace_period: 3s
    volumes: ['data:data']
    ports:
      - '127.0.0.1:5353:53/udp'
      - {published: 8080, target: 80, app_protocol: http}
    deploy:
      replicas: 0
      placement: {constraints: [node.labels.zone == home]}
      update_config: {order: stop-first, failure_action: pause}
volumes: {data: {}}
secrets: {password: {file: password}}
