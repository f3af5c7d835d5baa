//! The shapes in which public charts keep or lose their data.

use serde_json::{Value, json};

use super::*;
use crate::fixtures::decoded;

/// Builds a pod from `IMAGE WORD… [$ SCRIPT]`. A word is a variable (`NAME=VALUE`), a mount
/// (`SOURCE:NAME:PATH[:SUBPATH]`) or a port.
fn pod(description: &str) -> Value {
    let (head, script) = description.split_once(" $ ").unwrap_or((description, ""));
    let mut words = head.split(' ');
    let mut container = json!({"name": "main", "image": words.next()});
    if !script.is_empty() {
        container["command"] = json!(["/bin/sh", "-c", script]);
    }

    let mut env = Vec::new();
    let mut mounts = Vec::new();
    let mut volumes = Vec::new();
    for word in words {
        let parts: Vec<&str> = word.split(':').collect();
        if let Some((name, value)) = word.split_once('=') {
            env.push(json!({"name": name, "value": value}));
        } else if let [source, name, path, ..] = parts[..] {
            mounts.push(json!({"name": name, "mountPath": path, "subPath": parts.get(3)}));
            let source = source.replace("claim", "persistentVolumeClaim");
            volumes.push(json!({"name": name, source: {}}));
        } else {
            container["ports"] = json!([{"containerPort": word.parse::<u16>().unwrap()}]);
        }
    }

    container["env"] = json!(env);
    container["volumeMounts"] = json!(mounts);
    json!({"containers": [container], "volumes": volumes})
}

fn evidence(pod: Value) -> Option<String> {
    match read(&decoded(&pod)) {
        PodData::Lost(loss) => Some(loss.to_string()),
        PodData::Kept | PodData::KeptByPodName | PodData::Unknown => None,
    }
}

#[test]
fn names_the_evidence_of_a_loss() {
    for (description, expected) in [
        ("shop emptyDir:data:/opt/shop", "volume data"),
        ("shop ephemeral:files:/app/uploads", "/app/uploads"),
        ("shop emptyDir:all:/opt/shop:data", "volume all"),
        ("shop emptyDir:home:/var/shop_home", "volume home"),
        (
            "postgres claim:a:/var/lib/postgresql emptyDir:b:/var/lib/postgresql/data",
            "volume b",
        ),
        ("shop hostPath:data:/data", "hostPath"),
        ("shop MB_DB_TYPE=h2", "MB_DB_TYPE=h2"),
        ("shop URL=sqlite:///shop.db", "sqlite"),
        ("shop URL=sqlite:////tmp/a claim:a:/data", "sqlite"),
        ("shop URL=jdbc:h2:file:/a;PASSWORD=b", "file:/a names"),
        ("shop DATA_DIR=/database claim:a:/data", "DATA_DIR"),
        ("shop $ shop --storage.tsdb.path=/a", "tsdb"),
        ("shop $ shop /opt/shop.sqlite3", "shop.sqlite3"),
        ("registry.example:5000/redis:8@sha256:0", "runs redis"),
        ("mcr.microsoft.com/mssql/server:2022", "runs mssql"),
        ("confluentinc/cp-kafka", "runs kafka"),
        ("shop/catalogue 3306", "runs mysql"),
        ("valkey/valkey:9 6379", "runs valkey without"),
        ("debian $ valkey-server", "runs valkey without"),
        ("mariadb:11", "runs mariadb"),
        ("debian $ prepare && exec mongod", "runs mongod"),
        ("debian $ prepare; mysqld", "runs mysql"),
        ("debian $ prepare\nbash -ec mongod", "runs mongod"),
        ("debian $ docker-entrypoint.sh postgres", "runs postgres"),
        ("debian $ chroot / /usr/bin/etcd", "runs etcd"),
        ("postgres $ sleep 5; /run.sh", "runs postgres"),
        ("keycloak", "runs keycloak"),
        ("keycloak KC_DB_URL=", "runs keycloak"),
        ("shop emptyDir:config:/config", "volume config"),
        ("wordpress WORDPRESS_DB_HOST=db", "runs wordpress"),
        ("shop STORAGE_DRIVER=local", "STORAGE_DRIVER=local"),
        ("qdrant claim:a:/data emptyDir:b:/snapshots", "volume b"),
        ("elasticsearch claim:a:/opt/search/logs", "data directory"),
        ("etcd claim:a:/backup", "runs etcd"),
        ("postgres claim:a:/data", "data directory"),
        ("rabbitmq claim:a:/opt/logs claim:b:/opt/data", "directory"),
        ("minio claim:a:/data $ minio server /export", "directory"),
        ("postgres:16 claim:a:/var/lib/postgresql", "data directory"),
        ("redis claim:a:/data $ redis-server --dir /tmp", "--dir"),
        ("redis claim:a:/data $ redis-server --save ''", "--save"),
        ("jaegertracing/jaeger:2.19.0", "default, jaeger"),
        ("jaegertracing/all-in-one:1.60", "default, jaeger"),
        (
            "jaegertracing/all-in-one SPAN_STORAGE_TYPE=memory",
            "jaeger",
        ),
        ("jaeger SPAN_STORAGE_TYPE=badger claim:a:/a", "jaeger"),
        ("openzipkin/zipkin STORAGE_TYPE=mem", "zipkin"),
        ("prom/pushgateway claim:a:/data", "pushgateway"),
        (
            "pushgateway claim:a:/a $ run --persistence.file=/b",
            "pushgateway",
        ),
        ("mailhog claim:a:/maildir", "mailhog"),
        ("mailhog MH_STORAGE=maildir", "mailhog"),
        ("mailpit claim:a:/data", "mailpit"),
        ("localstack PERSISTENCE=0 claim:a:/data", "localstack"),
        ("chatwoot", "chatwoot"),
        (
            "chatwoot ACTIVE_STORAGE_SERVICE=local claim:a:/a",
            "chatwoot",
        ),
        ("vault claim:a:/vault/data $ vault server", "wakes sealed"),
        ("openbao claim:a:/data $ bao server", "wakes sealed"),
        (
            "vault emptyDir:home:/home/vault $ vault server -dev",
            "dev server",
        ),
        ("hashicorp/vault claim:a:/vault/data", "dev server"),
        ("metabase MB_DB_TYPE=h2 claim:a:/data", "embedded database"),
        ("keycloak claim:a:/opt/keycloak/themes", "embedded database"),
        (
            "keycloak KC_DB=dev-mem claim:a:/opt/keycloak/data",
            "dev-mem",
        ),
    ] {
        let found = evidence(pod(description)).unwrap_or_default();
        assert!(found.contains(expected), "{description}: {found:?}");
    }
}

#[test]
fn passes_scratch_space_clients_and_claims() {
    for description in [
        "shop emptyDir:tmp:/tmp emptyDir:dshm:/dev/shm emptyDir:a:/var/cache/shop",
        "shop emptyDir:logs-data:/opt/shop/logs emptyDir:pid:/var/run/shop",
        "shop configMap:data:/data DATA_DIR=/data",
        "shop claim:a:/media emptyDir:db:/b",
        "postgres claim:a:/var/lib/postgresql/data emptyDir:initdb-scripts-data:/initdb.d",
        "shop DATABASE_URL=postgres://postgres/db DB_HOST=postgres.db DB=shop",
        "shop URL=sqlite:////data/shop.db claim:a:/data",
        "shop $ until nc -z postgres 5432; do sleep 1; done; shop --cache redis",
        "shop $ celery beat --schedule /tmp/beat.db",
        "oliver006/redis_exporter",
        "prometheus/node-exporter",
        "shop STORAGE_DRIVER=local claim:a:/files",
        "shop STORAGE_DRIVER=s3 CACHE_STORAGE=file STORAGE_REGION=local",
        "kafka claim:a:/kafka/logs",
        "pulsar claim:a:/opt/logs claim:b:/opt/data",
        "minio claim:a:/export $ minio server /export",
        "minio claim:a:/export $ minio server http://minio-{0...3}.minio/export",
        "postgres claim:a:/data $ /scripts/start.sh",
        "shop $ psql -U postgres",
        "postgres:18 claim:a:/var/lib/postgresql",
        "postgres:16 claim:a:/var/lib/postgresql/data",
        "postgres PGDATA=/data/pg claim:a:/data/",
        "bitnami/mysql claim:data:/bitnami/mysql emptyDir:empty-dir:/opt/bitnami/mysql/conf",
        "grafana claim:storage:/var/lib/grafana emptyDir:search:/var/lib/grafana-search",
        "keycloak KC_DB_URL_HOST=postgres",
        "redis claim:a:/data $ redis-server --save '' --appendonly yes",
        "jaegertracing/jaeger $ jaeger --config /etc/jaeger.yaml",
        "jaegertracing/all-in-one SPAN_STORAGE_TYPE=elasticsearch",
        "jaegertracing/jaeger-query",
        "jaeger SPAN_STORAGE_TYPE=badger BADGER_EPHEMERAL=false claim:a:/a",
        "pushgateway claim:a:/data $ pushgateway --persistence.file=/data/a",
        "mailhog MH_STORAGE=maildir MH_MAILDIR_PATH=/a claim:a:/a",
        "chatwoot ACTIVE_STORAGE_SERVICE=amazon",
        "chatwoot claim:a:/app/storage",
        "metabase MB_DB_TYPE=h2 claim:a:/metabase.db/",
        "metabase MB_DB_TYPE=h2 MB_DB_FILE=/data/a claim:a:/data",
        "keycloak claim:a:/opt/keycloak/data",
    ] {
        assert_eq!(evidence(pod(description)), None, "{description}");
    }
}

#[test]
fn a_client_is_not_the_database_that_its_image_is_named_after() {
    for (description, is_database) in [
        ("supabase/postgres-meta PG_META_DB_HOST=db 8080", false),
        ("acme/mysql-reports DATABASE_URL=mysql://db/a 80", false),
        ("acme/postgres-ha 5433", true),
        ("acme/postgres-ha DB_HOST=db", true),
        ("acme/postgres-ha DB_HOST=db 5432", true),
        ("acme/postgres-ha DB_HOST=db 5433 $ postgres", true),
        ("acme/orders-postgres DB_HOST=db 5433", true),
        ("acme/wordpress-shop DB_HOST=db 8080", true),
    ] {
        let found = evidence(pod(description));
        assert_eq!(found.is_some(), is_database, "{description}: {found:?}");
    }
}

#[test]
fn examines_sidecars_but_no_other_init_containers() {
    let mut pod = pod("shop claim:data:/data");
    pod["initContainers"] = json!([{"name": "queue", "image": "redis"}]);
    assert_eq!(evidence(pod.clone()), None);

    pod["initContainers"][0]["restartPolicy"] = json!("Always");
    assert!(evidence(pod).is_some());
}

#[test]
fn a_host_path_is_durable_on_a_fixed_node() {
    let mut pod = pod("redis hostPath:data:/data");
    pod["nodeName"] = json!("a");

    assert_eq!(evidence(pod), None);
}

#[test]
fn a_pod_with_too_many_volumes_does_not_pass() {
    let description = format!("shop{}", " emptyDir:tmp:/tmp".repeat(MOUNTS_MAX));

    assert!(evidence(pod(&description)).is_some());
}

#[test]
fn no_name_cancels_other_evidence() {
    for description in [
        "acme/orders-api-postgres:16",
        "acme/postgres-api 5432",
        "pgbouncer 5432",
        "memcached 6379",
        "redis-exporter $ redis-server",
        "postgres $ psql -U postgres",
        "hashicorp/vault $ vault agent -config=/a.hcl",
        "keycloak KC_DB_URL_HOST=localhost 5432",
        "shop emptyDir:cache:/var/lib/shop",
        "shop emptyDir:config-service-data:/opt/shop",
        "shop CONFIG_DB=sqlite:///shop.db",
    ] {
        for container in ["main", "api", "sidecar-injector", "exporter"] {
            let mut pod = pod(description);
            pod["containers"][0]["name"] = json!(container);

            assert!(evidence(pod).is_some(), "{container}: {description}");
        }
    }
}

#[test]
fn rabbitmq_needs_a_fixed_node_name() {
    for (variable, hostname, expected) in [
        ("A=b", None, PodData::KeptByPodName),
        ("A=b", Some("broker"), PodData::Kept),
        ("RABBITMQ_NODENAME=a@$(POD)", None, PodData::KeptByPodName),
        ("RABBITMQ_NODENAME=a@localhost", None, PodData::Kept),
    ] {
        let mut pod = pod(&format!("rabbitmq claim:a:/var/lib/rabbitmq {variable}"));
        pod["hostname"] = json!(hostname);

        let found = read(&decoded(&pod));
        assert_eq!(found, expected, "{variable} {hostname:?}");
    }
}
