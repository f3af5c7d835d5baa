//! The table of well-known programs that keep data. Pure.
//!
//! The table is a courtesy, and is not meant to grow: a match can only keep a workload up. The
//! image, the command and the ports of a container each count on their own.
//!
//! Each list in this file is a string of words with spaces between them.

use k8s_openapi::api::core::v1::Container;

const PROGRAMS: &[KnownProgram] = &[
    database(
        "postgres postgresql postgis pgvector timescaledb spilo patroni pg_ctl",
        Some(5432),
        "/var/lib/postgresql /var/lib/pgsql /bitnami /home/postgres /pgdata",
    ),
    database(
        "mysql mysqld mysqld_safe mariadb mariadbd",
        Some(3306),
        "/var/lib/mysql /bitnami /config",
    ),
    database(
        "mongodb mongo mongod",
        Some(27017),
        "/data/db /var/lib/mongo /var/lib/mongodb /bitnami",
    ),
    database(
        "redis redis-server valkey valkey-server keydb keydb-server dragonfly",
        Some(6379),
        "/data /var/lib/redis /var/lib/valkey /bitnami",
    ),
    database(
        "rabbitmq rabbitmq-server",
        None,
        "/var/lib/rabbitmq /opt/bitnami/rabbitmq /bitnami",
    ),
    database("minio", None, "/bitnami"),
    volatile(
        "jaeger jaegertracing",
        "SPAN_STORAGE_TYPE --span-storage.type --config",
        None,
        "configure persistent storage with --config (SPAN_STORAGE_TYPE in version 1)",
    ),
    volatile(
        "zipkin zipkin-slim",
        "STORAGE_TYPE --zipkin.storage.type",
        None,
        "select a database with STORAGE_TYPE",
    ),
    volatile(
        "pushgateway prometheus-pushgateway",
        "--persistence.file",
        None,
        "set --persistence.file to a path on a volume claim",
    ),
    volatile(
        "mailhog",
        "MH_STORAGE -storage MH_MAILDIR_PATH -maildir-path",
        None,
        "set MH_STORAGE=maildir and MH_MAILDIR_PATH to a path on a volume claim",
    ),
    volatile(
        "mailpit",
        "MP_DATABASE MP_DATA_FILE --database --db-file -d",
        None,
        "set MP_DATABASE to a path on a volume claim",
    ),
    volatile(
        "localstack localstack-pro",
        "PERSISTENCE LOCALSTACK_PERSISTENCE",
        None,
        "set PERSISTENCE=1 with a volume claim at /var/lib/localstack",
    ),
    volatile(
        "chatwoot",
        "ACTIVE_STORAGE_SERVICE",
        Some("/app/storage"),
        "mount a volume claim at /app/storage, select an object store with \
         ACTIVE_STORAGE_SERVICE in the pod template",
    ),
    embedded("directus", "/directus/database", "DB_FILENAME"),
    embedded(
        "flowise",
        "/root/.flowise /home/node/.flowise",
        "DATABASE_PATH",
    ),
    embedded(
        "grafana",
        "/var/lib/grafana /opt/bitnami/grafana/data",
        "GF_PATHS_DATA GF_DATABASE_PATH",
    ),
    embedded(
        "keycloak",
        "/opt/keycloak/data/h2 /opt/bitnami/keycloak/data/h2 /opt/jboss/keycloak/standalone/data",
        "",
    ),
    embedded(
        "label-studio",
        "/label-studio/data",
        "LABEL_STUDIO_BASE_DATA_DIR",
    ),
    embedded("metabase", "/metabase.db", "MB_DB_FILE"),
    embedded(
        "n8n",
        "/home/node/.n8n /root/.n8n",
        "N8N_USER_FOLDER DB_SQLITE_DATABASE",
    ),
    embedded("nocodb", "/usr/app/data", "NC_TOOL_DIR"),
    embedded("rundeck", "/home/rundeck/server/data", ""),
    embedded("sonarqube", "/opt/sonarqube/data", "SONAR_PATH_DATA"),
    embedded("superset", "/app/superset_home", "SUPERSET_HOME"),
    embedded("langflow mlflow strapi", "", ""),
    row("vault openbao bao", ProgramStorage::Sealed),
    // Further databases, brokers and object stores.
    row(
        "activemq aerospike arangodb artemis azurite beanstalkd cassandra chroma clickhouse \
         clickhouse-server cockroach cockroachdb consul couchbase couchdb dgraph dynamodb \
         elasticsearch emqx etcd eventstore firebird influxd influxdb kafka loki meilisearch \
         memgraph milvus mosquitto mssql neo4j nsqd openldap opensearch oracle percona \
         prometheus pulsar qdrant questdb redpanda rethinkdb rqlite scylla seaweedfs slapd solr \
         sqlservr surrealdb tikv typesense weaviate yugabyte zookeeper",
        ProgramStorage::AnyClaim,
    ),
    // Applications that keep files or messages of their users.
    row(
        "artifactory bookstack chartmuseum code-server confluence dokuwiki drupal filebrowser \
         forgejo ghost gitea gitlab-ce gitlab-ee gogs home-assistant jellyfin jenkins jira \
         joomla jupyterlab matomo mediawiki moodle nextcloud nexus nexus3 nifi node-red \
         notebook odoo ollama open-webui owncloud paperless pgadmin4 pocketbase portainer \
         redmine registry synapse uptime-kuma vaultwarden verdaccio wordpress",
        ProgramStorage::AnyClaim,
    ),
];

/// Words that follow a program's name in the name of another image, as in `redis-exporter`.
const COMPANIONS: &str = "adapter admin agent api backup bridge browser cli client commander \
    connect console consumer controller dashboards envoy exporter express gateway haproxy insight \
    manager maxscale nginx operator pgbouncer pgcat pgpool producer proxy proxysql reloader \
    renderer rest router runner schema sentinel socat tools twemproxy ui worker";

/// Words that a program follows.
const LAUNCHERS: &str = "ash bash do dumb-init else env exec gosu nohup sh su-exec then tini";

/// Names of images that only their repository identifies, as in `mssql/server`.
const GENERIC_IMAGES: &str = "all-in-one server";

/// The condition under which a program's data survives its pod.
#[derive(Clone, Copy)]
pub(super) enum ProgramStorage {
    /// The container has a durable volume.
    AnyClaim,
    /// A durable volume is at or below one of these directories.
    Directories(&'static str),
    /// The program is given a database server, or its embedded database is on a durable volume.
    Embedded {
        /// The directories of the database in the usual images. Empty if they are not known.
        directories: &'static str,
        /// The variables that move the database.
        variables: &'static str,
    },
    /// A setting replaces the default storage.
    Volatile {
        /// The variables and options that select a storage backend or a file.
        switches: &'static str,
        /// The directory of the default backend, unless that is memory.
        directory: Option<&'static str>,
        remedy: &'static str,
    },
    /// None: the program's key is only in memory.
    Sealed,
}

/// A row of [`PROGRAMS`].
struct KnownProgram {
    /// Names of images and commands.
    names: &'static str,
    /// The port by which any image is recognized.
    port: Option<i32>,
    storage: ProgramStorage,
}

const fn row(names: &'static str, storage: ProgramStorage) -> KnownProgram {
    KnownProgram {
        names,
        port: None,
        storage,
    }
}

const fn database(names: &'static str, port: Option<i32>, paths: &'static str) -> KnownProgram {
    KnownProgram {
        names,
        port,
        storage: ProgramStorage::Directories(paths),
    }
}

const fn embedded(
    names: &'static str,
    directories: &'static str,
    variables: &'static str,
) -> KnownProgram {
    row(
        names,
        ProgramStorage::Embedded {
            directories,
            variables,
        },
    )
}

const fn volatile(
    names: &'static str,
    switches: &'static str,
    directory: Option<&'static str>,
    remedy: &'static str,
) -> KnownProgram {
    row(
        names,
        ProgramStorage::Volatile {
            switches,
            directory,
            remedy,
        },
    )
}

/// Returns the name and the storage of each program that a container with the command `line` may
/// run. `has_database_server` says that a setting of the container locates one.
pub(super) fn recognize(
    container: &Container,
    line: &str,
    has_database_server: bool,
) -> Vec<(&'static str, ProgramStorage)> {
    let image = image_name(container);
    let commands = commands(line);
    let ports = container.ports.as_deref().unwrap_or_default();

    let mut found = Vec::new();
    for program in PROGRAMS {
        let has_port = ports
            .iter()
            .any(|port| Some(port.container_port) == program.port);
        let serves_other_ports = program.port.is_some() && !ports.is_empty() && !has_port;
        let is_client = has_database_server && serves_other_ports;

        let names = || program.names.split(' ');
        let name = names()
            .find(|name| commands.contains(name) || program.has_image(name, image, is_client))
            .or_else(|| names().next().filter(|_| has_port));
        found.extend(name.map(|name| (program.usual_name(name), program.storage)));
    }
    found
}

impl KnownProgram {
    /// For a container that looks like a client, an image such as `postgres-meta` does not match:
    /// its name has to end with the program's.
    fn has_image(&self, name: &str, image: &str, is_client: bool) -> bool {
        // The parts of these programs, such as `jaeger-query`, keep no data.
        if matches!(self.storage, ProgramStorage::Volatile { .. }) || !image.contains(name) {
            return image == name;
        }

        let padded = format!("-{}-", image.replace('_', "-"));
        match padded.rsplit_once(&format!("-{name}-")) {
            None => false,
            Some((_, "")) => true,
            Some((_, rest)) => !is_client && !has_word(COMPANIONS, rest),
        }
    }

    /// Returns the name for messages. A database's row also lists its forks, which keep their own.
    fn usual_name(&self, name: &'static str) -> &'static str {
        match self.storage {
            ProgramStorage::Directories(_) => name.strip_suffix("-server").unwrap_or(name),
            ProgramStorage::Volatile { .. } => self.names.split(' ').next().unwrap_or(name),
            _ => name,
        }
    }
}

/// Joins the command and the arguments of a container.
pub(super) fn command_line(container: &Container) -> String {
    let parts = container.command.iter().chain(&container.args).flatten();
    let parts: Vec<&str> = parts
        .map(|part| if part.is_empty() { "''" } else { part })
        .collect();
    parts.join(" ").replace("\\\n", " ")
}

/// Splits a command line into words without quotes.
pub(super) fn arguments(line: &str) -> impl Iterator<Item = &str> {
    line.split_whitespace()
        .map(|word| word.trim_matches(['"', '\'', ';']))
}

/// Returns the words of a command line that look like programs. Others may name a host or a user,
/// as in `psql -U postgres`.
fn commands(line: &str) -> Vec<&str> {
    let mut commands = Vec::new();
    for part in line.split(['\n', ';', '&', '|']) {
        // Leading options belong to the image's entry point.
        let mut previous = if part.starts_with('-') { "" } else { "exec" };
        for word in arguments(part) {
            if is_launcher(previous) || word.contains("bin/") || word.ends_with("-server") {
                commands.push(file_name(word));
            }
            // Options and variables may come between a launcher and its program.
            if !word.starts_with('-') && !word.contains('=') {
                previous = word;
            }
        }
    }
    commands
}

fn is_launcher(word: &str) -> bool {
    is_listed(LAUNCHERS, file_name(word)) || word.contains("entrypoint")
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

pub(super) fn file_name(path: &str) -> &str {
    let path = path.trim_end_matches('/');
    path.rsplit_once('/').map_or(path, |(_, name)| name)
}

/// Splits a name or a path at its punctuation.
pub(super) fn words(text: &str) -> impl DoubleEndedIterator<Item = &str> {
    text.split(|symbol: char| !symbol.is_ascii_alphanumeric())
        .filter(|word| !word.is_empty())
}

pub(super) fn has_word(list: &str, text: &str) -> bool {
    words(text).any(|word| is_listed(list, word))
}

pub(super) fn is_listed(list: &str, word: &str) -> bool {
    list.split(' ')
        .any(|entry| entry.eq_ignore_ascii_case(word))
}
