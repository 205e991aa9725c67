services:
  worker:
    build: .
    init: true
    restart: unless-stopped
    stop_signal: SIGTERM
    stop_grace_period: 70s
    ports: ["127.0.0.1:8081:8081"]
    volumes: ["orders:/data"]
volumes:
  orders:
