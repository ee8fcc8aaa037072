services:
  db:
    extends: {file: base.yaml, service: base}
    command: sh -c 'sleep 2; touch /ready /m/db; exec sleep 9999'
    environment: {VERSION: "${VERSION:-1}"}
    volumes: ["${MACHINE}:/m"]
    healthcheck: {test: [CMD, test, -e, /ready], interval: 1s, retries: 60}
  cache:
    extends: {file: base.yaml, service: base}
    image: ${CASE_ID}-checked
    command: sh -c 'sleep 3; touch /ready /m/cache; exec sleep 9999'
    volumes: ["${MACHINE}:/m"]
  unchecked:
    extends: {file: base.yaml, service: idle}
    image: ${CASE_ID}-checked
    healthcheck: {disable: true}
  app:
    extends: {file: base.yaml, service: base}
    command: sh -c 'ls /m >/found; echo >>/m/app; exec sleep 9999'
    volumes: ["${MACHINE}:/m"]
    depends_on:
      db: {condition: service_healthy, restart: true}
      cache: {condition: service_healthy}
      unchecked: {condition: service_started}
