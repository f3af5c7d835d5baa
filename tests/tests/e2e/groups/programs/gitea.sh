# Does what Gitea's chart does: configures an empty volume, creates a user, and runs the server.
set -e
export HOME=/data USER=nobody GITEA_WORK_DIR=/data
cd /data

if [ ! -f initialized ]; then
    rm -rf custom data
    mkdir -p custom/conf data/ssh
    # Gitea would generate an RSA key, which takes seconds.
    ssh-keygen -q -t ed25519 -N '' -f data/ssh/host
    cat > custom/conf/app.ini <<END
[server]
START_SSH_SERVER = true
BUILTIN_SSH_SERVER_USER = git
SSH_LISTEN_PORT = 2222
SSH_SERVER_HOST_KEYS = ssh/host
[database]
DB_TYPE = sqlite3
SQLITE_JOURNAL_MODE = WAL
[security]
INSTALL_LOCK = true
[log]
LEVEL = Warn
[cron.update_checker]
ENABLED = false
END
    gitea migrate
    gitea admin user create --admin --username ada --password lovelace --email ada@example.com
    touch initialized
fi

exec gitea web
