//! Looks for evidence that a pod keeps data which ends with the pod. Pure.
//!
//! This is a heuristic over the manifest: it sees neither images, nor ConfigMaps, nor memory. A
//! false alarm costs an annotation and a miss costs data, so doubt counts as evidence. There are
//! three exceptions: a setting that is named like scratch space is no sign, a configured database
//! server stands in for a program's embedded database, and a pod with a claim has declared where
//! its data is.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use k8s_openapi::api::core::v1::{Container, EnvVar, PodSpec, VolumeMount};
use slimfaas_model::plan::{DataLoss, PodData};

use super::program::{ProgramStorage, has_word, is_listed};
use super::{program, serving};

/// Words in the names of volumes, directories and settings that hold data.
const DATA: &str = "appdata attachments blobs data database databases datadir datastore db dbdata \
    dbpath documents filestore journal media mnesia notebooks persistence persistent pgdata pv pvc \
    repositories rootdirectory snapshots sqlite state storage store tsdb upload uploads userdata \
    wal";

/// Words that outweigh those of [`DATA`] in the same name, as in `tmp-data`.
const SCRATCH: &str = "assets cache caches celerybeat cert certs conf config configs etc geoip \
    istio linkerd lock log logs nginx nltk npm pid plugins run schedule scratch secret secrets shm \
    sock socket sockets ssl static temp tls tmp token trust";

/// Words in the paths of durable volumes that do not hold a program's live data.
const SIDE_VOLUMES: &str = "backup backups dump dumps initdb";

/// Names of directories that a well-known program has beside its data directory.
const SIDE_DIRECTORIES: &str = "certs log logs plugins";

/// Last words of settings that select a storage backend, as in `STORAGE_DRIVER`.
const BACKEND_SELECTORS: &str = "adapter backend driver provider service storage type";

/// Storage backends that write to the container's file system.
const LOCAL_BACKENDS: &str = "disk file filesystem fs local";

/// Values that leave a volatile program with its default storage.
const DEFAULT_BACKENDS: &str = "0 false local mem memory";

/// Storage backends of a volatile program that are outside of its pod.
const REMOTE_BACKENDS: &str = "amazon cassandra cassandra3 elasticsearch google grpc kafka \
    microsoft mongodb mysql opensearch s3_compatible";

/// Words in the names of settings whose value is a host name.
const HOSTS: &str = "addr h host hostname server";

/// Words in the names of settings whose value is a network protocol.
const PROTOCOLS: &str = "alpn protocol protocols";

/// Words in the names of settings that concern a database.
const DATABASE_WORDS: &str = "database db jdbc";

/// Words in the names of settings whose value locates a server.
const ADDRESSES: &str = "addr host uri url";

/// Extensions of scripts and configuration files.
const CONFIGURATION_FILES: &str = "cnf conf sh";

/// Directories below which programs keep their state.
const STATE_ROOTS: &str = "/bitnami /home /mnt /root /srv /var";

/// Last words of settings that name a directory.
const LOCATIONS: &str = "dir directory dirs folder location path root";

/// Options by which stores name their data directory.
const STORE_OPTIONS: [&str; 2] = ["-D", "--dir"];

/// Values and URL schemes that select a database within the process.
const EMBEDDED: &str = "badger better-sqlite3 boltdb derby dev-file dev-mem duckdb h2 hsqldb \
    leveldb rocksdb sqlite sqlite3";

/// Extensions of database files.
const DATABASE_FILES: &str = "db duckdb sqlite sqlite3";

/// Characters that the evidence keeps of a name or a path.
const EXCERPT_MAX: usize = 100;

/// Maximum number of volumes and mounts that are examined. The work grows with their square.
const MOUNTS_MAX: usize = 512;

/// Returns what happens to a pod's data when the pod ends.
pub fn read(pod: &PodSpec) -> PodData {
    let mounts = serving::running_containers(pod)
        .flat_map(|container| container.volume_mounts.iter().flatten());
    if mounts.count() + pod.volumes.as_ref().map_or(0, Vec::len) > MOUNTS_MAX {
        return PodData::Lost(DataLoss::TooManyVolumes);
    }

    let suspects = if claims(pod).is_empty() {
        SuspectVolumes::All
    } else {
        SuspectVolumes::OfDatabases
    };

    let mut data = PodData::Unknown;
    for container in serving::running_containers(pod) {
        let line = program::command_line(container);
        let files = ContainerFiles::new(pod, container, &line);

        if let Some(loss) = files.loss(suspects) {
            return PodData::Lost(loss);
        }

        if pod.hostname.is_none() && files.depends_on_host_name() {
            data = PodData::KeptByPodName;
        } else if files.has_durable_mount() && data == PodData::Unknown {
            data = PodData::Kept;
        }
    }
    data
}

/// The volumes whose names and paths may be a sign of data.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SuspectVolumes {
    All,
    /// Only those in the data directory of a recognized database.
    OfDatabases,
}

/// A volume claim to which a pod can write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct MountedClaim<'a> {
    /// The path of the mount or the device.
    pub path: &'a str,
    /// Name of the claim, or of its template.
    pub name: &'a str,
    /// A StatefulSet creates the claim, and may delete it.
    pub is_from_template: bool,
}

/// Returns the claims to which the running containers of a pod can write.
pub fn claims(pod: &PodSpec) -> BTreeSet<MountedClaim<'_>> {
    let volumes = pod.volumes.iter().flatten();
    let sources: BTreeMap<_, _> = volumes
        .map(|volume| (&volume.name, &volume.persistent_volume_claim))
        .collect();

    let mut claims = BTreeSet::new();
    for container in serving::running_containers(pod) {
        let mounts = container.volume_mounts.iter().flatten();
        let devices = container.volume_devices.iter().flatten();
        let writable = mounts
            .filter(|mount| mount.read_only != Some(true))
            .map(|mount| (&mount.name, &mount.mount_path))
            .chain(devices.map(|device| (&device.name, &device.device_path)));

        for (volume, path) in writable {
            let source = sources.get(volume);
            let name = match source {
                None => volume,
                Some(Some(claim)) if claim.read_only != Some(true) => &claim.claim_name,
                Some(_) => continue,
            };
            claims.insert(MountedClaim {
                path,
                name,
                is_from_template: source.is_none(),
            });
        }
    }
    claims
}

/// The effect of a pod's replacement on the files in a volume.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Durability {
    Durable,
    Ephemeral,
    /// The files stay on a node to which the pod may not return.
    LeftOnNode,
    /// The container writes no files there.
    ReadOnly,
}

impl Durability {
    fn of(pod: &PodSpec, mount: &VolumeMount) -> Self {
        if mount.read_only == Some(true) {
            return Self::ReadOnly;
        }
        let mut volumes = pod.volumes.iter().flatten();
        let Some(volume) = volumes.find(|volume| volume.name == mount.name) else {
            // A StatefulSet adds the volumes of its claim templates.
            return Self::Durable;
        };

        let is_projected = volume.config_map.is_some()
            || volume.secret.is_some()
            || volume.projected.is_some()
            || volume.downward_api.is_some()
            || volume.image.is_some();
        let is_remote = volume.persistent_volume_claim.is_some()
            || volume.nfs.is_some()
            || volume.iscsi.is_some()
            || volume.azure_file.is_some();

        match &volume.host_path {
            Some(_) if is_pinned(pod) => Self::Durable,
            Some(_) => Self::LeftOnNode,
            None if is_projected => Self::ReadOnly,
            None if is_remote => Self::Durable,
            // A volume without a source is an `emptyDir` too.
            None => Self::Ephemeral,
        }
    }
}

fn is_pinned(pod: &PodSpec) -> bool {
    let selector = pod.node_selector.as_ref();
    pod.node_name.is_some()
        || selector.is_some_and(|labels| labels.contains_key("kubernetes.io/hostname"))
}

/// The origin of a setting's value.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ValueSource {
    /// The pod template or a ConfigMap.
    Plain,
    /// A Secret that `slimfaas check` has resolved. Evidence must not quote the value.
    Secret,
    /// A reference that is not resolved. The value is empty.
    Unresolved,
}

impl ValueSource {
    fn of(variable: &EnvVar) -> Self {
        match &variable.value_from {
            Some(_) if variable.value.is_none() => Self::Unresolved,
            Some(source) if source.secret_key_ref.is_some() => Self::Secret,
            _ => Self::Plain,
        }
    }
}

/// The place of the data that a setting names.
#[derive(Clone, Copy)]
enum DataPlace<'a> {
    Path(&'a str),
    /// In files whose path the setting does not show.
    UnknownPath,
    Memory,
}

/// An environment variable, or an option with its value.
struct ProgramSetting<'a> {
    key: &'a str,
    value: &'a str,
    source: ValueSource,
}

impl<'a> ProgramSetting<'a> {
    fn all(container: &'a Container, line: &'a str) -> Vec<Self> {
        let mut settings = Vec::new();
        for variable in container.env.iter().flatten() {
            settings.push(Self {
                key: &variable.name,
                value: variable.value.as_deref().unwrap_or_default(),
                source: ValueSource::of(variable),
            });
        }

        let mut option = "";
        for argument in program::arguments(line) {
            let (key, value) = argument.split_once('=').unwrap_or((option, argument));
            let value = value.trim_matches(['"', '\'']);
            settings.push(Self {
                key,
                value,
                source: ValueSource::Plain,
            });

            let awaits_value = argument.starts_with('-') && !argument.contains('=');
            option = if awaits_value { argument } else { "" };
        }
        settings
    }

    /// Returns the place of the data that the setting names, if it names any.
    fn data_place(&self, is_store: bool) -> Option<DataPlace<'a>> {
        if let Some(place) = self.embedded_database() {
            return Some(place);
        }

        let Self { key, value, .. } = *self;
        if has_word(SCRATCH, key) || has_word(SIDE_VOLUMES, key) {
            return None;
        }

        if self.selects_local_storage() {
            return Some(DataPlace::UnknownPath);
        }

        let path = value.trim_start_matches("file:");
        if path.contains(':') {
            return None;
        }
        let (stem, extension) = program::file_name(path)
            .rsplit_once('.')
            .unwrap_or_default();
        // A host name may end with `.db` too.
        if is_listed(DATABASE_FILES, extension) && !has_word(HOSTS, key) {
            if has_word(SCRATCH, stem) {
                return None;
            }
            return Some(DataPlace::Path(path));
        }

        if !path.starts_with(['/', '.']) {
            return None;
        }
        if is_store && STORE_OPTIONS.contains(&key) {
            return Some(DataPlace::Path(path));
        }
        let subject = program::words(key).rfind(|word| !is_listed(LOCATIONS, word))?;
        if is_listed(DATA, subject) {
            Some(DataPlace::Path(path))
        } else {
            None
        }
    }

    /// Returns the place of the database in a value such as `sqlite:///app.db` or `sqlite`.
    fn embedded_database(&self) -> Option<DataPlace<'a>> {
        let url = self.value.trim_start_matches("jdbc:");
        let (scheme, rest) = url.split_once(':').unwrap_or((url, ""));
        let engine = scheme.split('+').next().unwrap_or_default();
        // `h2` is also the name of HTTP/2.
        if !is_listed(EMBEDDED, engine) || has_word(PROTOCOLS, self.key) {
            return None;
        }

        if engine == "dev-mem" || rest.starts_with("mem:") || rest.contains(":memory:") {
            return Some(DataPlace::Memory);
        }
        if rest.is_empty() {
            return Some(DataPlace::UnknownPath);
        }

        // In SQLAlchemy's URLs, an absolute path starts at the fourth slash.
        let path = rest.trim_start_matches("file:").trim_start_matches("///");
        Some(DataPlace::Path(path))
    }

    fn selects_local_storage(&self) -> bool {
        let last_word = program::words(self.key).next_back().unwrap_or_default();
        has_word("storage", self.key)
            && is_listed(BACKEND_SELECTORS, last_word)
            && is_listed(LOCAL_BACKENDS, self.value)
    }

    /// Returns whether the setting names a script or a configuration file of the owner.
    fn may_move_data(&self) -> bool {
        let (stem, extension) = self.value.rsplit_once('.').unwrap_or_default();
        is_listed(CONFIGURATION_FILES, extension) && !stem.ends_with("entrypoint")
    }

    fn names_database_server(&self) -> bool {
        has_word(DATABASE_WORDS, self.key) && has_word(ADDRESSES, self.key) && self.has_value()
    }

    fn has_value(&self) -> bool {
        !self.value.is_empty() || self.source == ValueSource::Unresolved
    }

    fn is_one_of(&self, keys: &str) -> bool {
        self.has_value() && keys.split_whitespace().any(|key| key == self.key)
    }

    fn to_evidence(&self) -> String {
        if self.source == ValueSource::Secret {
            return excerpt(self.key);
        }

        // The parameters of a URL may contain a password.
        let value = self.value.split(['?', ';']).next().unwrap_or_default();
        let text = format!("{}={value}", self.key);
        excerpt(text.trim_start_matches('='))
    }
}

/// The places where one container can write, and the signs of what it writes.
struct ContainerFiles<'a> {
    container: &'a Container,
    programs: Vec<(&'static str, ProgramStorage)>,
    mounts: Vec<(&'a VolumeMount, Durability)>,
    settings: Vec<ProgramSetting<'a>>,
    has_database_server: bool,
}

impl<'a> ContainerFiles<'a> {
    fn new(pod: &PodSpec, container: &'a Container, line: &'a str) -> Self {
        let mounts = container.volume_mounts.iter().flatten();
        let settings = ProgramSetting::all(container, line);
        let has_database_server = settings.iter().any(ProgramSetting::names_database_server);
        Self {
            container,
            programs: program::recognize(container, line, has_database_server),
            mounts: mounts
                .map(|mount| (mount, Durability::of(pod, mount)))
                .collect(),
            settings,
            has_database_server,
        }
    }

    fn loss(&self, suspects: SuspectVolumes) -> Option<DataLoss> {
        let mut programs = self.programs.iter();
        match programs.find_map(|(name, storage)| self.loss_by_program(name, *storage)) {
            None => self
                .loss_by_volume(suspects)
                .or_else(|| self.loss_by_setting()),
            // A volume or a setting shows more precisely where a claim is missing.
            vague @ Some(DataLoss::NoVolume(_) | DataLoss::VolumeElsewhere(_)) => self
                .loss_by_volume(SuspectVolumes::All)
                .or_else(|| self.loss_by_setting())
                .or(vague),
            loss => loss,
        }
    }

    /// Returns whether one of the settings `keys` selects durable storage, or else the default
    /// `directory` is durable.
    fn is_persisted(&self, keys: &str, directory: Option<&str>) -> bool {
        let switches: Vec<&ProgramSetting<'_>> = self
            .settings
            .iter()
            .filter(|setting| setting.is_one_of(keys))
            .collect();
        let uses_default = switches.is_empty()
            || switches
                .iter()
                .any(|switch| is_listed(DEFAULT_BACKENDS, switch.value));
        if uses_default {
            return directory.is_some_and(|path| self.survives(path));
        }

        switches.iter().all(|switch| match switch.value {
            // The pod template does not show what Jaeger's configuration file selects.
            _ if switch.key == "--config" => true,
            // Jaeger's Badger uses a temporary directory by default.
            "badger" => {
                self.is_set("BADGER_EPHEMERAL", "false")
                    || self.is_set("--badger.ephemeral", "false")
            }
            value => is_listed(REMOTE_BACKENDS, value) || self.survives(value),
        })
    }

    fn loss_by_volume(&self, suspects: SuspectVolumes) -> Option<DataLoss> {
        self.mounts.iter().find_map(|(mount, durability)| {
            if suspects == SuspectVolumes::OfDatabases && !self.is_in_database(&mount.mount_path) {
                return None;
            }

            let volume = excerpt(&mount.name);
            let path = excerpt(&mount.mount_path);
            match durability {
                Durability::Ephemeral if self.holds_data(mount) => {
                    Some(DataLoss::EphemeralVolume { volume, path })
                }
                Durability::LeftOnNode if self.holds_data(mount) => {
                    Some(DataLoss::HostPath { volume })
                }
                _ => None,
            }
        })
    }

    /// Returns whether a recognized database may keep its data at `path`.
    fn is_in_database(&self, path: &str) -> bool {
        self.programs.iter().any(|(_, storage)| match *storage {
            ProgramStorage::Directories(directories)
            | ProgramStorage::Embedded { directories, .. }
                if !directories.is_empty() =>
            {
                is_below_any(path, directories)
            }
            // Its directory is not known.
            _ => true,
        })
    }

    fn holds_data(&self, mount: &VolumeMount) -> bool {
        let path = mount.mount_path.as_str();
        let sub_path = mount.sub_path.as_deref().unwrap_or_default();
        let names = [mount.name.as_str(), sub_path, program::file_name(path)];
        if names.into_iter().any(is_named_like_data) {
            return true;
        }

        // The images of LinuxServer.io, and others in their style, keep everything there.
        if path == "/config" && self.container.command.is_none() && self.container.args.is_none() {
            return true;
        }

        // Weaker signs count only if the container has no durable volume.
        if has_word(SCRATCH, path) || self.has_durable_mount() {
            return false;
        }
        has_word(DATA, path) || is_below_any(path, STATE_ROOTS)
    }

    fn loss_by_setting(&self) -> Option<DataLoss> {
        let is_store = !self.programs.is_empty();
        let setting = self
            .settings
            .iter()
            .find(|setting| match setting.data_place(is_store) {
                Some(DataPlace::Path(path)) => !self.survives(path),
                Some(DataPlace::UnknownPath) => !self.has_durable_mount(),
                Some(DataPlace::Memory) => true,
                None => false,
            })?;
        Some(DataLoss::Setting(setting.to_evidence()))
    }

    fn loss_by_program(&self, name: &'static str, storage: ProgramStorage) -> Option<DataLoss> {
        use ProgramStorage::{Directories, Embedded, Sealed, Volatile};

        let loss = match storage {
            Sealed if self.runs_dev_server() => DataLoss::DevServer(name),
            Sealed => DataLoss::Sealed(name),
            Volatile {
                switches,
                directory,
                ..
            } if self.is_persisted(switches, directory) => return None,
            Volatile { remedy, .. } => DataLoss::NotPersisted {
                program: name,
                remedy,
            },
            Embedded { .. } if self.has_database_server => return None,

            _ if !self.has_durable_mount() => DataLoss::NoVolume(name),
            // Kafka's data directory is named `logs`.
            _ if self.keeps_only_side_files() && name != "kafka" => DataLoss::VolumeElsewhere(name),
            Embedded {
                directories,
                variables,
            } if !self.keeps_database(directories, variables) => DataLoss::EmbeddedDatabase(name),
            Directories(_) if self.is_set("--save", "") && !self.is_set("--appendonly", "yes") => {
                DataLoss::NeverSaved(name)
            }
            Directories(usual) if !self.durable_paths().any(|path| self.is_used(path, usual)) => {
                DataLoss::VolumeElsewhere(name)
            }
            _ => return None,
        };
        Some(loss)
    }

    /// The images of Vault and OpenBao run the dev server by default.
    fn runs_dev_server(&self) -> bool {
        let line = program::command_line(self.container);
        line.is_empty() || program::arguments(&line).any(|word| word.starts_with("-dev"))
    }

    fn keeps_only_side_files(&self) -> bool {
        self.durable_paths()
            .all(|path| is_listed(SIDE_DIRECTORIES, program::file_name(path)))
    }

    fn keeps_database(&self, directories: &str, variables: &str) -> bool {
        let configured = self
            .settings
            .iter()
            .filter(|setting| setting.is_one_of(variables))
            .map(|setting| setting.value);
        let mut paths = directories.split_whitespace().chain(configured);
        directories.is_empty() || paths.any(|path| self.survives(path))
    }

    /// Returns whether a database keeps its data in the volume at `mount_path`.
    fn is_used(&self, mount_path: &str, directories: &str) -> bool {
        let values = self.settings.iter().map(|setting| setting.value);
        let mut named_paths = values.chain(self.container.working_dir.as_deref());
        if named_paths.any(|value| Path::new(without_authority(value)).starts_with(mount_path)) {
            return true;
        }

        if is_named_like_data(mount_path) && self.settings.iter().any(ProgramSetting::may_move_data)
        {
            return true;
        }

        is_below_any(mount_path, directories) && !self.is_hidden_by_image(mount_path)
    }

    /// Before version 18, PostgreSQL's image declares a volume at `/var/lib/postgresql/data`. The
    /// container runtime mounts it over a claim at the parent directory.
    fn is_hidden_by_image(&self, mount_path: &str) -> bool {
        let image = program::file_name(self.container.image.as_deref().unwrap_or_default());
        let tag = image.strip_prefix("postgres:").unwrap_or_default();
        let major = program::words(tag).next().unwrap_or_default();

        major.parse().is_ok_and(|major: u32| major < 18)
            && mount_path.trim_end_matches('/') == "/var/lib/postgresql"
    }

    /// RabbitMQ names its data directory after its node, which is `rabbit@HOSTNAME` by default.
    fn depends_on_host_name(&self) -> bool {
        let has_fixed_node_name = self.settings.iter().any(|setting| {
            setting.key == "RABBITMQ_NODENAME"
                && setting.value.contains('@')
                && !setting.value.contains('$')
        });
        let mut paths = self.durable_paths();
        !has_fixed_node_name && paths.any(|path| is_below_any(path, "/var/lib/rabbitmq"))
    }

    /// Returns whether the files at `path` outlast the pod. Any durable volume may hold a path that
    /// is not absolute.
    fn survives(&self, path: &str) -> bool {
        if !path.starts_with('/') {
            return self.has_durable_mount();
        }

        let innermost = self
            .mounts
            .iter()
            .filter(|(mount, _)| Path::new(path).starts_with(&mount.mount_path))
            .max_by_key(|(mount, _)| mount.mount_path.len());
        matches!(
            innermost,
            Some((_, Durability::Durable | Durability::ReadOnly))
        )
    }

    fn is_set(&self, key: &str, value: &str) -> bool {
        let mut settings = self.settings.iter();
        settings.any(|setting| setting.key == key && setting.value == value)
    }

    fn has_durable_mount(&self) -> bool {
        self.durable_paths().next().is_some()
    }

    fn durable_paths(&self) -> impl Iterator<Item = &str> {
        self.mounts
            .iter()
            .filter(|(_, durability)| *durability == Durability::Durable)
            .map(|(mount, _)| mount.mount_path.as_str())
            .filter(|path| !has_word(SIDE_VOLUMES, path) && !path.starts_with("/var/log"))
    }
}

/// Only the end of a name can mark scratch space, since its start is often a release's name.
fn is_named_like_data(name: &str) -> bool {
    let mut last_words = program::words(name).rev().take(2);
    has_word(DATA, name) && !last_words.any(|word| is_listed(SCRATCH, word))
}

/// Returns the path of an HTTP URL, by which MinIO names the drives of its replicas. Any other
/// value is returned as it is.
fn without_authority(value: &str) -> &str {
    let Some(("http" | "https", rest)) = value.split_once("://") else {
        return value;
    };
    rest.find('/').map_or("", |start| &rest[start..])
}

fn is_below_any(path: &str, directories: &str) -> bool {
    let mut directories = directories.split(' ');
    directories.any(|directory| Path::new(path).starts_with(directory))
}

fn excerpt(text: &str) -> String {
    let printable = text.chars().filter(|symbol| !symbol.is_control());
    printable.take(EXCERPT_MAX).collect()
}

#[cfg(test)]
mod tests;
