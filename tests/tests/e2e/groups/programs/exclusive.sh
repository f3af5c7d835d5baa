# Runs a server with a lock on its volume, and records whether another pod still holds that lock.
exec 9>>/data/lock
if flock --nonblock 9; then echo alone; else echo overlap; fi >>/data/starts
exec "$@"
