//! Recognizes databases, applications with local state, and workers by the image, the command and
//! the ports of a container. Pure.
//!
//! Each list in this file is a string of words with spaces between them.

use k8s_openapi::api::core::v1::Container;
use slimfaas_model::scaling::group::MemberRole;

/// A database, a broker or an object store whose usual images keep their data in known places.
pub(crate) struct Database {
    /// Names of its images and commands, starting with the usual one.
    names: &'static str,
    /// The port by which an unknown image is recognized, unless other programs use it too.
    port: Option<i32>,
    /// The directories at or below which its images expect their volume.
    pub(crate) directories: &'static str,
}

const DATABASES: &[Database] = &[
    Database {
        names: "postgres postgresql postgis pgvector timescaledb spilo patroni pg_ctl",
        port: Some(5432),
        directories: "/var/lib/postgresql /var/lib/pgsql /bitnami /home/postgres /pgdata",
    },
    Database {
        names: "mysql mysqld mysqld_safe mariadb mariadbd",
        port: Some(3306),
        directories: "/var/lib/mysql /bitnami /config",
    },
    Database {
        names: "mongodb mongo mongod",
        port: Some(27017),
        directories: "/data/db /var/lib/mongo /var/lib/mongodb /bitnami",
    },
    Database {
        names: "redis redis-server valkey valkey-server keydb keydb-server dragonfly",
        port: Some(6379),
        directories: "/data /var/lib/redis /var/lib/valkey /bitnami",
    },
    Database {
        names: "rabbitmq rabbitmq-server",
        port: None,
        directories: "/var/lib/rabbitmq /opt/bitnami/rabbitmq /bitnami",
    },
    Database {
        names: "minio",
        port: None,
        directories: "/bitnami",
    },
];

/// A program that keeps its data in memory or in its container unless a setting says otherwise.
pub(crate) struct VolatileProgram {
    /// Exact names of its images and commands, starting with the usual one.
    names: &'static str,
    /// The variables and options that select a storage backend or a file.
    pub(crate) switches: &'static str,
    /// The directory of an application's default backend. A store has none that a claim could keep.
    pub(crate) directory: Option<&'static str>,
    pub(crate) remedy: &'static str,
}

const VOLATILE_PROGRAMS: &[VolatileProgram] = &[
    VolatileProgram {
        names: "jaeger jaegertracing",
        switches: "SPAN_STORAGE_TYPE --span-storage.type --config",
        directory: None,
        remedy: "configure persistent storage with --config (SPAN_STORAGE_TYPE in version 1)",
    },
    VolatileProgram {
        names: "zipkin zipkin-slim",
        switches: "STORAGE_TYPE --zipkin.storage.type",
        directory: None,
        remedy: "select a database with STORAGE_TYPE",
    },
    VolatileProgram {
        names: "pushgateway prometheus-pushgateway",
        switches: "--persistence.file",
        directory: None,
        remedy: "set --persistence.file to a path on a volume claim",
    },
    VolatileProgram {
        names: "mailhog",
        switches: "MH_STORAGE -storage MH_MAILDIR_PATH -maildir-path",
        directory: None,
        remedy: "set MH_STORAGE=maildir and MH_MAILDIR_PATH to a path on a volume claim",
    },
    VolatileProgram {
        names: "mailpit",
        switches: "MP_DATABASE MP_DATA_FILE --database --db-file -d",
        directory: None,
        remedy: "set MP_DATABASE to a path on a volume claim",
    },
    VolatileProgram {
        names: "localstack localstack-pro",
        switches: "PERSISTENCE LOCALSTACK_PERSISTENCE",
        directory: None,
        remedy: "set PERSISTENCE=1 with a volume claim at /var/lib/localstack",
    },
    VolatileProgram {
        names: "chatwoot",
        switches: "ACTIVE_STORAGE_SERVICE",
        directory: Some("/app/storage"),
        remedy: "mount a volume claim at /app/storage, select an object store with \
                 ACTIVE_STORAGE_SERVICE in the pod template",
    },
];

/// An application that uses an embedded database unless it is given another.
pub(crate) struct EmbeddedDatabaseApp {
    name: &'static str,
    /// The directories in which its usual images keep the database. Empty if they are not known.
    pub(crate) directories: &'static str,
    /// The variables that move the database.
    pub(crate) variables: &'static str,
}

impl EmbeddedDatabaseApp {
    const fn new(name: &'static str, directories: &'static str, variables: &'static str) -> Self {
        Self {
            name,
            directories,
            variables,
        }
    }
}

const EMBEDDED_DATABASE_APPS: &[EmbeddedDatabaseApp] = &[
    EmbeddedDatabaseApp::new("directus", "/directus/database", "DB_FILENAME"),
    EmbeddedDatabaseApp::new(
        "flowise",
        "/root/.flowise /home/node/.flowise",
        "DATABASE_PATH",
    ),
    EmbeddedDatabaseApp::new(
        "grafana",
        "/var/lib/grafana /opt/bitnami/grafana/data",
        "GF_PATHS_DATA GF_DATABASE_PATH",
    ),
    EmbeddedDatabaseApp::new(
        "keycloak",
        "/opt/keycloak/data/h2 /opt/bitnami/keycloak/data/h2 /opt/jboss/keycloak/standalone/data",
        "",
    ),
    EmbeddedDatabaseApp::new(
        "label-studio",
        "/label-studio/data",
        "LABEL_STUDIO_BASE_DATA_DIR",
    ),
    EmbeddedDatabaseApp::new("langflow", "", ""),
    EmbeddedDatabaseApp::new("metabase", "/metabase.db", "MB_DB_FILE"),
    EmbeddedDatabaseApp::new("mlflow", "", ""),
    EmbeddedDatabaseApp::new(
        "n8n",
        "/home/node/.n8n /root/.n8n",
        "N8N_USER_FOLDER DB_SQLITE_DATABASE",
    ),
    EmbeddedDatabaseApp::new("nocodb", "/usr/app/data", "NC_TOOL_DIR"),
    EmbeddedDatabaseApp::new("rundeck", "/home/rundeck/server/data", ""),
    EmbeddedDatabaseApp::new("sonarqube", "/opt/sonarqube/data", "SONAR_PATH_DATA"),
    EmbeddedDatabaseApp::new("strapi", "", ""),
    EmbeddedDatabaseApp::new("superset", "/app/superset_home", "SUPERSET_HOME"),
];

/// Secret stores that start sealed.
const VAULTS: &str = "vault openbao bao";

/// Subcommands of [`VAULTS`] that start no server.
const VAULT_CLIENT_COMMANDS: &str = "agent kv login operator proxy read status token write";

/// Further databases, brokers and object stores.
const STORES: &str = "activemq aerospike arangodb artemis azurite beanstalkd cassandra chroma \
    clickhouse clickhouse-server cockroach cockroachdb consul couchbase couchdb dgraph dynamodb \
    elasticsearch emqx etcd eventstore firebird influxd influxdb kafka loki meilisearch \
    memgraph milvus mosquitto mssql neo4j nsqd openldap opensearch oracle percona \
    prometheus pulsar qdrant questdb redpanda rethinkdb rqlite scylla \
    seaweedfs slapd solr sqlservr surrealdb tikv typesense weaviate yugabyte zookeeper";

/// Applications that keep files or messages of their users.
const FILE_STORAGE_APPS: &str = "artifactory bookstack chartmuseum code-server confluence dokuwiki \
    drupal filebrowser forgejo ghost gitea gitlab-ce gitlab-ee gogs home-assistant jellyfin \
    jenkins jira joomla jupyterlab matomo mediawiki moodle nextcloud nexus nexus3 \
    nifi node-red notebook odoo ollama open-webui owncloud paperless pgadmin4 pocketbase portainer \
    redmine registry synapse uptime-kuma vaultwarden verdaccio wordpress";

/// Programs that run in StatefulSets only for the names of their pods.
const STATELESS: &str = "memcached pause";

/// Words in the names of images that accompany a program, as in `redis-exporter`.
const COMPANIONS: &str = "adapter admin agent api backup bridge browser cli client commander \
    connect console consumer controller dashboards envoy exporter express gateway haproxy insight \
    manager maxscale nginx operator pgbouncer pgcat pgpool producer proxy proxysql reloader \
    renderer rest router runner schema sentinel socat tools twemproxy ui worker";

/// Commands for which the image of a database is used without its server.
const CLIENT_COMMANDS: &str = "etcdctl mariadb mongo mongos mongosh mysql mysqldump pg_dump \
    pg_isready psql redis-cli redis-sentinel sleep tail valkey-cli";

/// Words that come before the command in a line of a script.
const LAUNCHERS: &str = "ash bash do dumb-init else env exec gosu if nohup setpriv sh su-exec then \
    tini true until while";

/// Commands and subcommands of job frameworks, whose state is in a broker or a database.
const JOB_FRAMEWORK_COMMANDS: &str = "arq celery delayed_job dramatiq good_job huey_consumer \
    jobs:work messenger:consume qcluster queue:listen queue:work resque:work rqworker run_huey \
    shoryuken sidekiq solid_queue:start";

/// Further commands and subcommands that process jobs, and may have local state.
const WORKER_COMMANDS: &str = "consume consumer horizon worker";

/// Words in the names of containers and images that are never the purpose of their pod.
const HELPERS: &str = "exporter reload reloader watcher";

/// Names of images that only their repository identifies, as in `mssql/server`.
const GENERIC_IMAGES: &str = "all-in-one server";

/// Last words in the names of containers that accompany a program, whatever their image is called.
const COMPANION_CONTAINERS: &str = "exporter injector";

/// Commands that only keep a container running.
const IDLE_COMMANDS: &str = "sleep tail";

/// Shell builtins by which a script may react to a signal.
const SIGNAL_BUILTINS: &str = "eval exec source trap";

const STATEMENT_ENDS: [char; 4] = ['\n', ';', '&', '|'];

const SHELLS: &str = "ash bash dash sh";

/// A well-known program.
#[derive(Clone, Copy)]
pub(crate) struct KnownProgram {
    pub(crate) name: &'static str,
    pub(crate) kind: ProgramKind,
}

/// The way in which a program keeps its state.
#[derive(Clone, Copy)]
pub(crate) enum ProgramKind {
    Database(&'static Database),
    Store,
    Vault,
    Volatile(&'static VolatileProgram),
    FileStorageApp,
    EmbeddedDatabaseApp(&'static EmbeddedDatabaseApp),
    Stateless,
}

impl KnownProgram {
    pub(crate) fn of(container: &Container) -> Option<Self> {
        let line = command_line(container);
        let program = Self::recognize(container, &line)?;
        if matches!(program.kind, ProgramKind::Vault) && runs_vault_client(&line) {
            return None;
        }
        Some(program)
    }

    fn recognize(container: &Container, line: &str) -> Option<Self> {
        let commands = commands(line);
        let by_command =
            Self::find(|name| commands.contains(&name) && !is_listed(CLIENT_COMMANDS, name))
                .or_else(|| commands.iter().find_map(|command| Self::volatile(command)));
        if by_command.is_some() {
            return by_command;
        }

        let purpose = words(&container.name).next_back().unwrap_or_default();
        if is_listed(COMPANION_CONTAINERS, purpose) {
            return None;
        }

        let image = image_name(container);
        let starts_with_client = commands
            .first()
            .is_some_and(|command| is_listed(CLIENT_COMMANDS, command));
        let may_start_server = line.contains(".sh") || line.contains("exec ");
        let runs_only_client = starts_with_client && !may_start_server;
        if has_word(COMPANIONS, image) || runs_only_client {
            return None;
        }

        let delimited = format!("-{}-", image.replace('_', "-"));
        Self::volatile(image)
            .or_else(|| Self::find(|name| delimited.contains(&format!("-{name}-"))))
            .or_else(|| Self::by_port(container))
    }

    /// Matches whole names, since the parts of these programs, such as `jaeger-query`, keep no data.
    fn volatile(name: &str) -> Option<Self> {
        let mut programs = VOLATILE_PROGRAMS.iter();
        let program = programs.find(|program| is_listed(program.names, name))?;
        Some(Self {
            name: program.names.split(' ').next()?,
            kind: ProgramKind::Volatile(program),
        })
    }

    fn find(matches: impl Fn(&'static str) -> bool) -> Option<Self> {
        for database in DATABASES {
            if database.names.split(' ').any(&matches) {
                return Self::database(database);
            }
        }

        let lists = [
            (STORES, ProgramKind::Store),
            (FILE_STORAGE_APPS, ProgramKind::FileStorageApp),
            (VAULTS, ProgramKind::Vault),
            (STATELESS, ProgramKind::Stateless),
        ];
        let apps = EMBEDDED_DATABASE_APPS
            .iter()
            .map(|app| (app.name, ProgramKind::EmbeddedDatabaseApp(app)));
        lists.into_iter().chain(apps).find_map(|(names, kind)| {
            let name = names.split(' ').find(|name| matches(name))?;
            Some(Self { name, kind })
        })
    }

    /// Recognizes a team's own image of a database.
    fn by_port(container: &Container) -> Option<Self> {
        if has_word(COMPANIONS, &container.name) {
            return None;
        }

        let port = container.ports.as_ref()?.first()?.container_port;
        Self::database(
            DATABASES
                .iter()
                .find(|database| database.port == Some(port))?,
        )
    }

    fn database(database: &'static Database) -> Option<Self> {
        Some(Self {
            name: database.names.split(' ').next()?,
            kind: ProgramKind::Database(database),
        })
    }

    pub(crate) fn is_store(self) -> bool {
        match self.kind {
            ProgramKind::Database(_) | ProgramKind::Store | ProgramKind::Vault => true,
            ProgramKind::Volatile(program) => program.directory.is_none(),
            ProgramKind::FileStorageApp
            | ProgramKind::EmbeddedDatabaseApp(_)
            | ProgramKind::Stateless => false,
        }
    }
}

fn runs_vault_client(line: &str) -> bool {
    !arguments(line).any(|argument| argument == "server")
        && arguments(line).any(|argument| is_listed(VAULT_CLIENT_COMMANDS, argument))
}

/// Returns whether a container of Vault or OpenBao runs the dev server, as their images do by
/// default.
pub(crate) fn runs_dev_server(container: &Container) -> bool {
    let line = command_line(container);
    if line.is_empty() {
        return is_listed(VAULTS, image_name(container));
    }
    arguments(&line).any(|argument| argument == "-dev" || argument.starts_with("-dev-"))
}

/// Returns the role that the programs of a pod's main containers show.
pub(crate) fn role(containers: &[&Container]) -> Option<MemberRole> {
    // An application with a cache in a later container is no store.
    let program = first_program(containers.iter().copied()).and_then(KnownProgram::of);
    if program.is_some_and(KnownProgram::is_store) {
        Some(MemberRole::Store)
    } else if containers.iter().copied().any(runs_worker) {
        Some(MemberRole::Worker)
    } else {
        None
    }
}

/// Returns the first container that is no helper of another.
fn first_program<'a>(mut containers: impl Iterator<Item = &'a Container>) -> Option<&'a Container> {
    containers.find(|container| {
        !has_word(HELPERS, &container.name) && !has_word(HELPERS, image_name(container))
    })
}

/// Returns whether a pod's purpose is to run the worker of a well-known job framework.
pub(crate) fn is_stateless_worker(containers: &[Container]) -> bool {
    first_program(containers.iter()).is_some_and(|first| runs_any(first, JOB_FRAMEWORK_COMMANDS))
}

fn runs_worker(container: &Container) -> bool {
    runs_any(container, JOB_FRAMEWORK_COMMANDS) || runs_any(container, WORKER_COMMANDS)
}

fn runs_any(container: &Container, worker_commands: &str) -> bool {
    let line = command_line(container);
    let names: Vec<&str> = arguments(&line)
        .filter(|argument| !argument.contains('=') && !argument.contains("://"))
        .filter_map(|argument| file_name(argument).split('.').next())
        .collect();

    // `celery flower` is a dashboard.
    !names.contains(&"flower") && names.iter().any(|name| is_listed(worker_commands, name))
}

/// Returns whether a container evidently cannot shut down gracefully. PID 1 receives only the
/// signals for which it has a handler (pid_namespaces(7)).
pub(crate) fn ignores_sigterm(container: &Container) -> bool {
    let lifecycle = container.lifecycle.as_ref();
    if lifecycle.is_some_and(|hooks| hooks.pre_stop.is_some()) {
        return false;
    }

    let mut parts = container.command.iter().chain(&container.args).flatten();
    let command = parts.next().map_or("", |path| file_name(path));
    if !is_listed(SHELLS, command) {
        return is_listed(IDLE_COMMANDS, command);
    }

    let script = parts.find(|part| !part.starts_with('-'));
    script.is_some_and(|script| script_ignores_sigterm(script))
}

fn script_ignores_sigterm(script: &str) -> bool {
    // A file that the script includes may set a trap.
    if has_word(SIGNAL_BUILTINS, script) || commands(script).contains(&".") {
        return false;
    }

    // Some shells replace themselves with their last command, which may have a handler.
    let last_command = script
        .rsplit(STATEMENT_ENDS)
        .find_map(|statement| statement.split_whitespace().next())
        .unwrap_or_default();
    last_command == "done" || is_listed(IDLE_COMMANDS, file_name(last_command))
}

/// Joins the command and the arguments of a container, so that they read like a script.
pub(crate) fn command_line(container: &Container) -> String {
    let parts = container.command.iter().chain(&container.args).flatten();
    let parts: Vec<&str> = parts
        .map(|part| if part.is_empty() { "''" } else { part })
        .collect();
    parts.join(" ").replace("\\\n", " ")
}

/// Splits a command line into words without quotes.
pub(crate) fn arguments(line: &str) -> impl Iterator<Item = &str> {
    line.split_whitespace()
        .map(|word| word.trim_matches(['"', '\'', ';']))
}

/// Returns the programs that a command line starts. Other words may name a host or a user, as in
/// `psql -U postgres`.
fn commands(line: &str) -> Vec<&str> {
    let statements = line.split(STATEMENT_ENDS);
    let binaries = arguments(line).filter(|argument| argument.contains("bin/"));
    statements
        .filter_map(first_command)
        .chain(binaries.map(file_name))
        .collect()
}

fn first_command(statement: &str) -> Option<&str> {
    // Leading options belong to the image's entry point.
    if statement.starts_with('-') {
        return None;
    }

    arguments(statement)
        .filter(|argument| !argument.starts_with('-') && !argument.contains('='))
        .map(file_name)
        .find(|name| !is_listed(LAUNCHERS, name) && !name.contains("entrypoint"))
}

/// Returns `redis` for `docker.io/library/redis:8`, and `mssql` for `mssql/server`.
fn image_name(container: &Container) -> &str {
    let image = container.image.as_deref().unwrap_or_default();
    image
        .rsplit('/')
        .filter_map(|part| part.split([':', '@']).next())
        .find(|name| !is_listed(GENERIC_IMAGES, name))
        .unwrap_or_default()
}

pub(crate) fn file_name(path: &str) -> &str {
    let path = path.trim_end_matches('/');
    path.rsplit_once('/').map_or(path, |(_, name)| name)
}

/// Splits a name or a path at its punctuation.
pub(crate) fn words(text: &str) -> impl DoubleEndedIterator<Item = &str> {
    text.split(|symbol: char| !symbol.is_ascii_alphanumeric())
        .filter(|word| !word.is_empty())
}

pub(crate) fn has_word(list: &str, text: &str) -> bool {
    words(text).any(|word| is_listed(list, word))
}

pub(crate) fn is_listed(list: &str, word: &str) -> bool {
    list.split(' ')
        .any(|entry| entry.eq_ignore_ascii_case(word))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::fixtures::decoded;

    #[track_caller]
    fn check(container: Value, expected: bool) {
        let parsed = decoded(&container);
        assert_eq!(ignores_sigterm(&parsed), expected, "{container}");
    }

    #[test]
    fn a_store_may_follow_its_helpers_but_no_application() {
        for (images, expected) in [
            (
                ["prometheus-config-reloader", "prometheus"],
                Some(MemberRole::Store),
            ),
            (["redis_exporter", "redis"], Some(MemberRole::Store)),
            (["shop-api", "redis"], None),
        ] {
            let containers: [Container; 2] = images.map(|image| decoded(&json!({"image": image})));

            assert_eq!(role(&containers.each_ref()), expected, "{images:?}");
        }
    }

    #[test]
    fn recognizes_scripts_that_ignore_sigterm() {
        for (script, expected) in [
            ("while true; do poll; sleep 5; done;\n", true),
            ("prepare && tail -f /dev/null", true),
            ("trap stop TERM; while true; do poll; done", false),
            (". /lib.sh; while true; do poll; done", false),
            ("while true; do ready && exec send; done", false),
            ("while ! ready; do sleep 1; done; send", false),
            ("sleep 5 && send", false),
            ("", false),
        ] {
            check(
                json!({"command": ["/bin/sh", "-ec"], "args": [script]}),
                expected,
            );
        }
    }

    #[test]
    fn an_idle_command_ignores_sigterm_unless_it_has_a_hook() {
        let command = ["/bin/sleep", "infinity"];

        check(json!({"command": command}), true);
        check(json!({"args": command}), true);
        check(
            json!({"command": command, "lifecycle": {"preStop": {}}}),
            false,
        );
        check(json!({"image": "shop"}), false);
    }
}
