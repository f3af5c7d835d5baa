# Usage: git-client.sh register|push HOST
set -e
host=$2

post() {
    curl --silent --show-error --fail-with-body --user ada:lovelace \
        --header 'content-type: application/json' --data "$2" "http://$host/api/v1/$1"
}

case $1 in
register)
    ssh-keygen -q -t ed25519 -N '' -f /tmp/ada
    post user/keys "{\"title\": \"test\", \"key\": \"$(cat /tmp/ada.pub)\"}"
    post user/repos '{"name": "notes", "auto_init": true, "readme": "Default"}'
    ;;
push)
    export GIT_SSH_COMMAND='ssh -i /tmp/ada -o StrictHostKeyChecking=accept-new'
    cd "$(mktemp -d)"
    git clone "git@$host:ada/notes.git" .
    echo 'pushed by SSH' > note.txt
    git add note.txt
    git -c user.name=Ada -c user.email=ada@example.com commit --message 'Add a note'
    git push
    ;;
esac
