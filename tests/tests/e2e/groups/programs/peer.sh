# Asks each host for its role, without a timeout, and then starts Redis whatever the answers were.
for host in "$@"; do
    redis-cli -h "$host" role
done
exec redis-server --protected-mode no --save ''
