services:
  app:
    extends: {file: base.yaml, service: base}
    command:
      - sh
      - -c
      - |
        trap 'echo TERM >>/m/stops; exit' TERM
        trap 'sleep 1; echo USR1 >>/m/stops; exit' USR1
        echo started >>/m/starts
        sleep 9999 & wait
    stop_signal: SIGUSR1
    volumes: ["${MACHINE}:/m"]
    post_start:
      - command: sh -c 'echo $$(id -u) $$PWD $$OF_HOOK >>/m/hooks'
        user: "1234"
        working_dir: /usr
        environment: {OF_HOOK: hook}
    pre_stop: [{command: sh -c 'echo pre_stop >>/m/stops'}]
  stubborn:
    extends: {file: base.yaml, service: base}
    command: sh -c 'trap "sleep 8; touch /m/late; exit" TERM; touch /m/stubborn; sleep 9999 & wait'
    stop_grace_period: 1s
    volumes: ["${MACHINE}:/m"]
