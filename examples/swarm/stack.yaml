# The same app for `docker stack deploy`.
services:
  web:
    image: nginx:stable
    # These two settings bypass Swarm's routing mesh, which needs IPVS in the kernel.
    ports:
      - {published: 8080, target: 80, mode: host}
    deploy:
      endpoint_mode: dnsrr
      # Swarm does not know where the volume is. On another machine, it would start the service with an empty volume.
      placement:
        constraints: [node.hostname == web-1]
    volumes:
      - pages:/usr/share/nginx/html

volumes:
  pages:
