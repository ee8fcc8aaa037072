x-program: &program
  extends: {file: base.yaml, service: base}
  entrypoint: sh /program.sh
  volumes: ["${MACHINE}:/m", "./program.sh:/program.sh:ro"]
services:
  always: {<<: *program, command: always 0, restart: always}
  unless: {<<: *program, command: unless 0, restart: unless-stopped}
  never: {<<: *program, command: never 1, restart: "no"}
  failing: {<<: *program, command: failing 1, restart: "on-failure:2"}
  done: {<<: *program, command: done 0, restart: on-failure}
  policy: {<<: *program, command: policy 1, restart: always, deploy: {restart_policy: {condition: none}}}
  unset-done: {<<: *program, command: unset-done 0}
  unset-failing: {<<: *program, command: unset-failing 1}
