# Names and ports, between services and from the machine.
set -eu

up
see "published port" soon 127.0.0.1 "$PORT_1"
see "published port at another address" ask 127.0.0.2 "$PORT_1"
see "port that is published on 127.0.0.1" ask 127.0.0.1 "$PORT_2"
see "port that is published on 127.0.0.1, at another address" ask 127.0.0.2 "$PORT_2"
see "published UDP port" ask 127.0.0.1 "$PORT_3/udp"

inside web <<'END'
see "service in a second network" soon db 8000
see "a service reaches itself by its name" ask web 8000
END
inside side <<'END'
see "localhost with network_mode of a service" ask 127.0.0.1 8000
see "names with network_mode of a service" soon stats 8000
END
inside client <<END
see "name of a service" soon web 8000
see "port that the file does not name" soon web 8002
see "high port in expose" ask web 50051
see "alias in a network" ask www 8000
see "alias of links" soon metrics 8000
see "container_name as a name" ask $CASE_ID-named 8000
see "APP-SERVICE-1 as a name" ask $APP-stats-1 8000
see "service without a network in common" ask db 8000
see "UDP between services, to a published port" ask web 8003/udp
see "UDP between services, to a port in expose" ask stats 8125/udp
see "a service sees the address of the service that calls it" \
    works prints "\$(hostname -i)" ask stats 8000 peer
END
back=$(inspect db '{{range .NetworkSettings.Networks}}{{.NetworkID}}{{end}}')
see "a network with internal is internal" docker network inspect --format '{{.Internal}}' "$back"

down
see "published port after down" ask 127.0.0.1 "$PORT_1"
