services:
  app:
    extends: {file: base.yaml, service: idle}
    networks: {default: {ipv4_address: 198.51.100.7}}
networks:
  default: {ipam: {config: [{subnet: 198.51.100.0/24}]}}
