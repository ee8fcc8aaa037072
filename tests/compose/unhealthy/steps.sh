# Health checks that begin to fail. The service without data is last, and so tells how long to wait.
set -eu

image volume <<'END'
VOLUME /data
END
up
free=$(containers free) named=$(containers named) image=$(containers image)
step execute image touch /data/file /sick
step execute named touch /sick
step execute free touch /sick

export PATIENCE=70 PAUSE=2
see "a container without data that stays unhealthy" either replaced stays poll replaced free "$free"
see "a container with a volume that stays unhealthy" either replaced stays replaced named "$named"
see "a container with a VOLUME that stays unhealthy" either replaced stays replaced image "$image"
see "data in a VOLUME, after the container was unhealthy" execute image ls /data
