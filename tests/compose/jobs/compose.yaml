x-counted: &counted
  extends: {file: base.yaml, service: base}
  volumes: ["${MACHINE}:/m"]
services:
  migrate:
    <<: *counted
    command: sh -c 'sleep 1; echo >>/m/migrate; echo migrated'
  app:
    <<: *counted
    command: sh -c 'wc -l </m/migrate >>/m/app; exec sleep 9999'
    environment: {VERSION: "${VERSION:-1}"}
    depends_on: {migrate: {condition: service_completed_successfully}}
  tool:
    <<: *counted
    command: sh -c 'echo >>/m/tool'
    profiles: [tools]
