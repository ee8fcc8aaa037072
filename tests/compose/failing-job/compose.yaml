x-counted: &counted
  extends: {file: base.yaml, service: base}
  volumes: ["${MACHINE}:/m"]
services:
  migrate:
    <<: *counted
    command: sh -c 'echo >>/m/migrate; exit ${STATUS}'
  app:
    <<: *counted
    command: sh -c 'echo >>/m/app; exec sleep 9999'
    depends_on: {migrate: {condition: service_completed_successfully}}
