name: raptor cluster
description: Creates a cluster for this job, and destroys it when the job ends

inputs:
  arguments:
    description: >-
      More arguments of `raptor spawn`, separated by blanks. Containers that run Docker need `--allow-privileged`
    default: --count 3
  ttl:
    description: Lifetime of the machines, in case the job is killed
    default: 1h
  url:
    description: Directory of a release on a web server, from which its install.sh installs raptor
  program:
    description: Path of a raptor to use instead of a release

# A composite action cannot run anything at the end of the job. These two files only start run.sh.
runs:
  using: node24
  main: packaging/action/main.js
  post: packaging/action/post.js
  post-if: always()
