cat > compose.yaml <<'YAML'
services:
  db:
    image: app
    init: true
    command: sh -c 'echo $COMPOSE_PROJECT_NAME >> /data/index.html; exec httpd -f -p 5432 -h /data'
    environment: [VERSION]
    expose: [5432]
    volumes: [/data, "logs:/logs"]
    healthcheck: {test: "wget -qO- localhost:5432", interval: 1s, retries: 60}
  web:
    image: app
    init: true
    command: sleep 600
    depends_on: {db: {condition: service_healthy}}
    secrets: [token]
secrets:
  token: {environment: HOME}
volumes:
  logs:
YAML
get() { docker compose -p "$1" exec -T web wget -qO- "http://$2/" || echo denied; }

docker compose -p one up --wait
docker compose -p two up --wait
[ "$(get one db:5432) $(get two db:5432) $(get one two-db-1:5432)" = "one two denied" ]
[ "$(get one api.example.com) $(get one other.example.com)" = "ok denied" ]
[ "$(docker compose -p two run --rm -T web wget -qO- db:5432)" = two ]
[ "$(docker compose -p one exec -T -u 1000 web cat /run/secrets/token)" = "$HOME" ]

docker network connect --alias other one_default two-db-1
[ "$(get one other:5432)" = two ]

# A recreated service keeps its name and its anonymous volume.
VERSION=2 docker compose -p one up --wait
[ "$(get one one-db-1:5432 | xargs)" = "one one" ]

docker compose -p two down -v
docker compose -p one down -v
[ -z "$(docker ps -aq; docker network ls -q -f type=custom; docker volume ls -q -f name=logs)" ]

echo 'services: {job: {image: app, command: echo finished}}' > compose.yaml
docker compose up --exit-code-from job | grep finished
