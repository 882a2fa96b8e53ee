mkdir context
cd context

echo 'FROM files.example.com/base' > Dockerfile
docker build . 2>&1 | grep -e '--registry files.example.com'

cat > Dockerfile <<'DOCKERFILE'
FROM app
RUN wget -qO /built http://api.example.com/ && ! wget -q http://other.example.com/
DOCKERFILE
docker build -t app .
[ "$(docker run --rm app cat /built)" = ok ]

# The user's image of that name is unchanged.
nova run --rm --isolation container app test ! -e /built
