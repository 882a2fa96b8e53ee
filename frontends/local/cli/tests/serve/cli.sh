exits() { local expected=$1 code=0; shift; "$@" || code=$?; [ $code = "$expected" ]; }

docker version
docker info
[ "$(docker images --format '{{.Repository}}')" = app ]

[ "$(docker run --rm app wget -qO- http://api.example.com/)" = ok ]
exits 1 docker run --rm app wget -qO- http://other.example.com/
exits 127 docker run --rm app missing
exits 125 docker run --rm --privileged app true

# More than the log holds, in both directions.
head -c 40M /dev/urandom > input
docker run --rm -i app cat < input | cmp - input

script -qec "stty rows 30 cols 90; docker run --rm -it app sh -c 'until stty size | grep \"30 90\"; do :; done'" /dev/null

docker run -d --name box -p 8080:80 app sh -c 'trap "exit 7" USR1; httpd -h /tmp; echo ready; while :; do sleep 0.1; done'
until docker logs box | grep ready; do sleep 0.1; done
exits 125 docker run --rm -p 8080:80 app true

echo page > index.html
docker cp index.html box:/tmp
[ "$(curl -s "http://$(docker port box 80)/")" = page ]
[ "$(echo piped | docker exec -i box cat)" = piped ]

docker kill -s USR1 box
[ "$(docker wait box)" = 7 ]
docker cp box:/tmp copy
cmp index.html copy/index.html

docker start box
docker logs -f box > followed &
until [ -s followed ]; do sleep 0.1; done
docker restart -t 0 box
wait $!
docker ps | grep 'Up.*box'
docker stop -t 0 box
[ "$(docker inspect -f '{{.State.ExitCode}}' box)" = 137 ]

exits 5 docker run --name job app sh -c 'echo once; exit 5'
[ "$(docker start -a job)" = once ]

docker rm box job
[ -z "$(docker ps -aq)" ]
