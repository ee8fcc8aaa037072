# A seccomp profile beside the file, which forbids making folders.
set -eu

up
inside app <<'END'
see "a call that a seccomp profile of the project forbids" works mkdir /new
END
