# A three-node cluster on one machine. Build the image with deploy/build/image.
#
#   docker compose -f deploy/compose.yaml up -d
#   docker push 127.0.0.1:5001/hello:v1 && docker pull 127.0.0.1:5002/hello:v1

x-node: &node
  image: ${ARGOSY_IMAGE:-argosy:latest}
  restart: unless-stopped
  # Longer than limits.drain_ms, so that transfers in flight can finish.
  stop_grace_period: 45s

  depends_on:
    secret:
      condition: service_completed_successfully

x-cluster: &cluster
  ARGOSY__CLUSTER__SECRET_FILE: /cluster/secret
  CLUSTERCTL_SECRET_FILE: /cluster/secret
  # The nodes have no logins, so keep their ports on 127.0.0.1. They refuse requests for any other host name.
  ARGOSY__HTTP__OPEN: localhost
  # Without a quorum, keep serving pulls from each node's own state. A tag may then be stale, or already deleted.
  ARGOSY__REGISTRY__READ_LEVEL: tags
  ARGOSY__CLUSTER__MEMBERS: >-
    [{ id = 1, grpc = "node1:5100" }, { id = 2, grpc = "node2:5100" }, { id = 3, grpc = "node3:5100" }]

services:
  # Generates the cluster secret on first start. `docker compose exec node1 /clusterctl status` uses it too.
  secret:
    image: ${ARGOSY_IMAGE:-argosy:latest}
    entrypoint: ["/clusterctl", "certs", "new", "--out", "/cluster/secret", "--if-missing"]
    volumes: ["secret:/cluster"]
  node1:
    <<: *node
    environment:
      <<: *cluster
      ARGOSY__NODE__ID: "1"
      ARGOSY__GRPC__ADVERTISE: node1:5100
    ports: ["127.0.0.1:${ARGOSY_PORT_1:-5001}:5000"]
    volumes: ["data1:/data", "secret:/cluster"]
  node2:
    <<: *node
    environment:
      <<: *cluster
      ARGOSY__NODE__ID: "2"
      ARGOSY__GRPC__ADVERTISE: node2:5100
    ports: ["127.0.0.1:${ARGOSY_PORT_2:-5002}:5000"]
    volumes: ["data2:/data", "secret:/cluster"]
  node3:
    <<: *node
    environment:
      <<: *cluster
      ARGOSY__NODE__ID: "3"
      ARGOSY__GRPC__ADVERTISE: node3:5100
    ports: ["127.0.0.1:${ARGOSY_PORT_3:-5003}:5000"]
    volumes: ["data3:/data", "secret:/cluster"]

volumes:
  secret:
  data1:
  data2:
  data3:
