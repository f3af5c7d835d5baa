//! The maps that the programs share with each other and with the agent.

use core::ffi::c_void;
use core::ptr;

use aya_ebpf::bindings::{
    BPF_F_CLONE, BPF_F_NO_PREALLOC, BPF_SK_STORAGE_GET_F_CREATE, bpf_map_type, bpf_sock,
};
use aya_ebpf::btf_maps::{
    Array, HashMap, LruHashMap, PerCpuArray, PerCpuHashMap, RingBuf, SkStorage,
};
use aya_ebpf::helpers::generated::{bpf_ktime_get_ns, bpf_sk_storage_get};
use aya_ebpf::macros::btf_map;
use slimfaas_ebpf::contract::{
    ADMITTED_MAX, Arrivals, CALLERS_MAX, CGROUPS_MAX, COMMANDS_MAX, CallerConnections,
    ConnectionKey, ConnectionOrigin, Connections, CountedSocket, Counter, DENIALS_MAX, DenialEntry,
    DenialKey, Destination, ExecCommand, FORGERS_MAX, FREEZABLE_MAX, GUARDS_MAX, GuardEntry,
    HANDSHAKES_MAX, Identity, IdentityEntry, KNOWN_MAX, KernelSetting, NameDigest, OPTIONS_ROOM,
    PORTS_PER_POD, PortFlags, PortKey, REDIRECTS_MAX, REQUEST_HEAD_BYTES, RULES_PER_POD,
    RedirectEntry, RequestSlot, RuleFlags, RuleKey, SAMPLES_MAX, SOURCES_MAX, SampledRequest,
    SocketTag, SourceAddress, THAWS_BYTES, TagKeys, TaskLayout, VISITS_MAX,
};
use slimfaas_ebpf::policy::{self, GuardOutcome};
use slimfaas_ebpf::tag::TagCheck;

const OUTCOMES: u32 = GuardOutcome::ALL.len() as u32;
const COUNTERS_LEN: usize = GuardOutcome::ALL.len() + Counter::ALL.len();
/// Flag of large maps that are mostly empty, so that only their entries take memory.
const SPARSE: usize = BPF_F_NO_PREALLOC as usize;

#[btf_map]
pub(crate) static CGROUPS: HashMap<u64, Identity, { CGROUPS_MAX as usize }> = HashMap::new();
/// One bit for each level of the hierarchy at which a pod's cgroup was found.
#[btf_map]
pub(crate) static POD_LEVELS: PerCpuArray<u32, 1> = PerCpuArray::new();
#[btf_map]
static KNOWN: HashMap<Identity, IdentityEntry, { KNOWN_MAX as usize }, SPARSE> = HashMap::new();
#[btf_map]
pub(crate) static GUARDS: HashMap<u64, GuardEntry, { GUARDS_MAX as usize }> = HashMap::new();
#[btf_map]
static PORTS: HashMap<PortKey, PortFlags, { (GUARDS_MAX * PORTS_PER_POD) as usize }, SPARSE> =
    HashMap::new();
#[btf_map]
static RULES: HashMap<RuleKey, RuleFlags, { (GUARDS_MAX * RULES_PER_POD) as usize }, SPARSE> =
    HashMap::new();
#[btf_map]
static SETTINGS: Array<u64, 2> = Array::new();
#[btf_map]
static DENIALS: LruHashMap<DenialKey, DenialEntry, { DENIALS_MAX as usize }> = LruHashMap::new();
#[btf_map]
pub(crate) static ADMITTED: LruHashMap<ConnectionKey, u8, { ADMITTED_MAX as usize }> =
    LruHashMap::new();
/// State of the log's rate limit; see `policy::admit_log_line`.
#[btf_map]
pub(crate) static LOG_DUE: Array<u64, 1> = Array::new();
#[btf_map]
static KEYS: HashMap<u32, TagKeys, 1> = HashMap::new();
#[btf_map]
static SOCKETS: SkStorage<SocketTag> = SkStorage::new();
#[btf_map]
static COUNTERS: PerCpuArray<u64, COUNTERS_LEN> = PerCpuArray::new();
#[btf_map]
static FORGERS: LruHashMap<SourceAddress, u64, { FORGERS_MAX as usize }> = LruHashMap::new();
#[btf_map]
pub(crate) static ARRIVALS: PerCpuHashMap<u64, Arrivals, { FREEZABLE_MAX as usize }> =
    PerCpuHashMap::new();
#[btf_map]
pub(crate) static FROZEN: HashMap<u64, u32, { FREEZABLE_MAX as usize }> = HashMap::new();
#[btf_map]
pub(crate) static THAWS: RingBuf<u64, { THAWS_BYTES as usize }> = RingBuf::new();
#[btf_map]
pub(crate) static VISITS: LruHashMap<ConnectionKey, u8, { VISITS_MAX as usize }> =
    LruHashMap::new();
#[btf_map]
pub(crate) static CONNECTIONS: HashMap<u64, Connections, { GUARDS_MAX as usize }> = HashMap::new();
#[btf_map]
pub(crate) static CALLER_COUNTS: HashMap<
    ConnectionOrigin,
    CallerConnections,
    { CALLERS_MAX as usize },
    SPARSE,
> = HashMap::new();
#[btf_map]
pub(crate) static SOURCES: LruHashMap<ConnectionKey, CallerConnections, { SOURCES_MAX as usize }> =
    LruHashMap::new();
#[btf_map]
pub(crate) static HANDSHAKES: LruHashMap<
    ConnectionKey,
    CountedSocket,
    { HANDSHAKES_MAX as usize },
> = LruHashMap::new();
#[btf_map]
pub(crate) static SAMPLES: HashMap<RequestSlot, SampleEntry, { SAMPLES_MAX as usize }> =
    HashMap::new();
#[btf_map]
pub(crate) static SAMPLED_PODS: HashMap<u64, u8, { GUARDS_MAX as usize }> = HashMap::new();
/// The next entry of `SAMPLES`, which is too large for the stack.
#[btf_map]
pub(crate) static NEXT_SAMPLE: PerCpuArray<SampleEntry, 1> = PerCpuArray::new();
#[btf_map]
pub(crate) static COMMANDS: HashMap<u32, ExecCommand, { COMMANDS_MAX as usize }> = HashMap::new();
#[btf_map]
pub(crate) static DESCENDANTS: HashMap<u32, ExecCommand, { COMMANDS_MAX as usize }> =
    HashMap::new();
/// Only eviction removes the entries of deleted pods.
#[btf_map]
pub(crate) static COMMAND_COUNTS: LruHashMap<u64, [u64; 2], { COMMANDS_MAX as usize }> =
    LruHashMap::new();
#[btf_map]
pub(crate) static TASK_LAYOUT: Array<TaskLayout, 1> = Array::new();
#[btf_map]
static COUNTED: InheritedStorage = InheritedStorage {
    r#type: ptr::null(),
    key: ptr::null(),
    value: ptr::null(),
    max_entries: ptr::null(),
    map_flags: ptr::null(),
};
#[btf_map]
pub(crate) static REDIRECTS: HashMap<
    Destination,
    RedirectEntry,
    { REDIRECTS_MAX as usize },
    SPARSE,
> = HashMap::new();
#[btf_map]
pub(crate) static MEMBERS: HashMap<Identity, NameDigest, { GUARDS_MAX as usize }, SPARSE> =
    HashMap::new();
#[btf_map]
pub(crate) static REDIRECTED: PerCpuArray<u64, 1> = PerCpuArray::new();
/// The options of the current packet. Older verifiers allow variable offsets in map values, but not
/// on the stack.
#[btf_map]
pub(crate) static OPTIONS: PerCpuArray<[u8; OPTIONS_ROOM], 1> = PerCpuArray::new();
/// Hides a value from the verifier, which does not track the contents of maps.
#[btf_map]
pub(crate) static SCRATCH: PerCpuArray<u64, 1> = PerCpuArray::new();

#[repr(C)]
pub(crate) struct SampleEntry {
    pub(crate) request: SampledRequest,
    pub(crate) head: [u8; REQUEST_HEAD_BYTES],
}

/// The BTF definition of socket storage with `BPF_F_CLONE`, a flag that aya's `SkStorage` lacks.
#[repr(C)]
struct InheritedStorage {
    r#type: *const [i32; bpf_map_type::BPF_MAP_TYPE_SK_STORAGE as usize],
    key: *const i32,
    value: *const CountedSocket,
    max_entries: *const [i32; 0],
    map_flags: *const [i32; SPARSE | BPF_F_CLONE as usize],
}

// SAFETY: the fields only describe the map, and are never accessed.
unsafe impl Sync for InheritedStorage {}

/// Returns the storage of a full socket in a counted pod.
#[inline(always)]
pub(crate) fn counted_socket(socket: *mut bpf_sock) -> Option<*mut CountedSocket> {
    counted_storage(socket, 0)
}

/// Like [`counted_socket`], but adds missing storage as zeroes.
#[inline(always)]
pub(crate) fn get_or_create_counted_socket(socket: *mut bpf_sock) -> Option<*mut CountedSocket> {
    counted_storage(socket, BPF_SK_STORAGE_GET_F_CREATE.into())
}

#[inline(always)]
fn counted_storage(socket: *mut bpf_sock, flags: u64) -> Option<*mut CountedSocket> {
    let map = ptr::from_ref(&COUNTED).cast_mut().cast();
    // SAFETY: the socket belongs to the context, and the caller has checked that it is not null.
    let stored = unsafe { bpf_sk_storage_get(map, socket.cast(), ptr::null_mut(), flags) };
    if stored.is_null() {
        None
    } else {
        Some(stored.cast())
    }
}

/// Returns the tag keys, or `None` until the agent has set them; nothing is signed or verified
/// before.
#[inline(always)]
pub(crate) fn keys() -> Option<&'static TagKeys> {
    // SAFETY: the agent replaces the whole element, and the map has no other one.
    unsafe { KEYS.get(&0) }
}

/// The caller's entry in the map of known workloads.
#[inline(always)]
pub(crate) fn known(check: TagCheck) -> Option<&'static IdentityEntry> {
    let identity = policy::identity_to_look_up(check)?;
    // SAFETY: all fields are words of four bytes; the agent replaces the whole element.
    unsafe { KNOWN.get(&identity) }
}

#[inline(always)]
pub(crate) fn guard(pod: u64) -> Option<&'static GuardEntry> {
    // SAFETY: all fields are words of four bytes; the agent replaces the whole element.
    unsafe { GUARDS.get(&pod) }
}

#[inline(always)]
pub(crate) fn port(pod: u64, port: u16) -> PortFlags {
    // SAFETY: a word of four bytes that is read once.
    unsafe { PORTS.get(&PortKey::new(pod, port)) }
        .copied()
        .unwrap_or_default()
}

#[inline(always)]
pub(crate) fn rules(pod: u64, entry: &IdentityEntry) -> RuleFlags {
    policy::matching_rules(entry, |caller| {
        // SAFETY: a word of four bytes that is read once.
        unsafe { RULES.get(&RuleKey { pod, caller }) }
            .copied()
            .unwrap_or_default()
    })
}

#[inline(always)]
pub(crate) fn setting(setting: KernelSetting) -> u64 {
    SETTINGS.get(setting as u32).copied().unwrap_or(0)
}

/// Returns the time in nanoseconds of `CLOCK_MONOTONIC`, as the maps hold it.
#[inline(always)]
pub(crate) fn now() -> u64 {
    // SAFETY: the helper has no arguments.
    unsafe { bpf_ktime_get_ns() }
}

#[inline(always)]
pub(crate) fn socket_tag(socket: *mut bpf_sock) -> Option<SocketTag> {
    // SAFETY: the socket belongs to the context, and the caller has checked that it is not null.
    let stored = unsafe { bpf_sk_storage_get(sockets(), socket.cast(), ptr::null_mut(), 0) }
        .cast::<SocketTag>();
    if stored.is_null() {
        None
    } else {
        // SAFETY: not null, so it points to the storage, which lives as long as the socket.
        Some(unsafe { *stored })
    }
}

#[inline(always)]
pub(crate) fn keep_socket_tag(socket: *mut bpf_sock, mut tag: SocketTag) {
    let flags = u64::from(BPF_SK_STORAGE_GET_F_CREATE);
    let initial = ptr::from_mut(&mut tag).cast();
    // SAFETY: the socket belongs to the context, and the caller has checked that it is not null.
    let stored =
        unsafe { bpf_sk_storage_get(sockets(), socket.cast(), initial, flags) }.cast::<SocketTag>();
    if !stored.is_null() {
        // SAFETY: not null, so it points to the storage, which lives as long as the socket.
        unsafe { *stored = tag };
    }
}

#[inline(always)]
fn sockets() -> *mut c_void {
    ptr::from_ref(&SOCKETS).cast_mut().cast()
}

#[inline(always)]
pub(crate) fn count(counter: Counter) {
    add_one(OUTCOMES + counter as u32);
}

#[inline(always)]
pub(crate) fn count_outcome(outcome: GuardOutcome) {
    add_one(outcome as u32);
}

#[inline(always)]
fn add_one(index: u32) {
    if let Some(counter) = COUNTERS.get_ptr_mut(index) {
        // SAFETY: the value belongs to this CPU.
        unsafe { *counter += 1 };
    }
}

/// Counts a forged tag. Concurrent updates of a new address may lose one.
#[inline(always)]
pub(crate) fn count_forger(address: SourceAddress) {
    if let Some(count) = FORGERS.get_ptr_mut(&address) {
        // SAFETY: map elements stay writable while the program runs.
        unsafe { *count += 1 };
    } else {
        // Fails if another CPU was faster or the map is full; losing one is harmless.
        let _ = FORGERS.insert(&address, &1_u64, 0);
    }
}

/// Counts a dropped SYN. Concurrent updates may lose one.
#[inline(always)]
pub(crate) fn count_denial(key: DenialKey, source: SourceAddress) {
    let first = DenialEntry {
        count: 1,
        at: now(),
        source,
    };

    if let Some(entry) = DENIALS.get_ptr_mut(&key) {
        // SAFETY: map elements stay writable while the program runs.
        unsafe {
            *entry = DenialEntry {
                count: (*entry).count + 1,
                ..first
            }
        };
    } else {
        let _ = DENIALS.insert(&key, &first, 0);
    }
}
