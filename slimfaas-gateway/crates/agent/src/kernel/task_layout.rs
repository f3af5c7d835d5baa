//! Finds the offsets of a few fields in the running kernel's BTF (`Documentation/bpf/btf.rst`).
//! rustc emits no CO-RE relocations, and aya does not expose the members of a type.

use slimfaas_ebpf::contract::TaskLayout;

const MAGIC: u32 = 0xEB9F;
const KIND_STRUCT: u32 = 4;
const KIND_UNION: u32 = 5;
/// Words of `struct btf_type`, and of `struct btf_member`.
const RECORD_WORDS: usize = 3;
/// Maximum depth of anonymous members, such as those that a randomized layout adds.
const DEPTH_MAX: u32 = 3;

/// Returns `None` if the BTF is malformed or lacks a field.
pub(super) fn parse(bytes: &[u8]) -> Option<TaskLayout> {
    let types = KernelTypes::parse(bytes)?;
    Some(TaskLayout {
        parent: types.offset("task_struct", "real_parent")?,
        cgroups: types.offset("task_struct", "cgroups")?,
        namespaces: types.offset("task_struct", "nsproxy")?,
        pid_namespace: types.offset("nsproxy", "pid_ns_for_children")?,
        init: types.offset("pid_namespace", "child_reaper")?,
        process_id: types.offset("task_struct", "tgid")?,
        network_namespace: types.offset("nsproxy", "net_ns")?,
    })
}

type BtfRecord = [[u8; 4]; RECORD_WORDS];

/// A struct or a union.
struct CompositeType<'a> {
    id: u32,
    /// Offset of the name in the section of strings.
    name: u32,
    members: &'a [BtfRecord],
}

struct KernelTypes<'a> {
    composites: Vec<CompositeType<'a>>,
    strings: &'a [u8],
}

impl<'a> KernelTypes<'a> {
    fn parse(bytes: &'a [u8]) -> Option<Self> {
        let (words, _) = bytes.as_chunks();
        let [magic, header_len, types_at, types_len, strings_at] =
            words.first_chunk()?.map(u32::from_le_bytes);
        if magic & 0xFFFF != MAGIC {
            return None;
        }
        let sections = bytes.get(header_len as usize..)?;
        let strings = sections.get(strings_at as usize..)?;
        let types = sections
            .get(types_at as usize..)?
            .get(..types_len as usize)?;

        let (mut words, _) = types.as_chunks();
        let mut composites = Vec::new();
        let mut id = 0;
        while let Some((record, rest)) = words.split_first_chunk() {
            let [name, info, _size] = record.map(u32::from_le_bytes);
            let kind = info >> 24 & 0x1F;
            // A later kernel may add kinds, after which no type can be found.
            let Some(len) = trailing_words(kind, info as usize & 0xFFFF) else {
                break;
            };
            let (trailing, rest) = rest.split_at_checked(len)?;

            id += 1;
            words = rest;
            if kind == KIND_STRUCT || kind == KIND_UNION {
                let (members, _) = trailing.as_chunks();
                composites.push(CompositeType { id, name, members });
            }
        }
        Some(Self {
            composites,
            strings,
        })
    }

    /// Returns the offset of a field in bytes.
    fn offset(&self, type_name: &str, field: &str) -> Option<u32> {
        self.composites
            .iter()
            .filter(|composite| self.is_named(composite.name, type_name))
            .find_map(|composite| self.offset_in(composite, field, DEPTH_MAX))
    }

    fn offset_in(&self, composite: &CompositeType<'_>, field: &str, depth: u32) -> Option<u32> {
        for member in composite.members {
            let [name, type_id, bits] = member.map(u32::from_le_bytes);
            // The highest byte may hold the size of a bit field.
            let offset = (bits & 0xFF_FFFF) / 8;
            if self.is_named(name, field) {
                return Some(offset);
            }

            if name == 0
                && depth > 0
                && let Some(inner) = self.composites.iter().find(|inner| inner.id == type_id)
                && let Some(inner_offset) = self.offset_in(inner, field, depth - 1)
            {
                return Some(offset + inner_offset);
            }
        }
        None
    }

    fn is_named(&self, at: u32, name: &str) -> bool {
        let text = self.strings.get(at as usize..).unwrap_or_default();
        matches!(text.strip_prefix(name.as_bytes()), Some([0, ..]))
    }
}

/// Returns the number of words that follow the record of a type with `count` items.
fn trailing_words(kind: u32, count: usize) -> Option<usize> {
    match kind {
        // PTR, FWD, TYPEDEF, VOLATILE, CONST, RESTRICT, FUNC, FLOAT and TYPE_TAG.
        2 | 7..=12 | 16 | 18 => Some(0),
        // INT, VAR and DECL_TAG.
        1 | 14 | 17 => Some(1),
        // ARRAY.
        3 => Some(3),
        // ENUM and FUNC_PROTO.
        6 | 13 => Some(2 * count),
        // The last two are DATASEC and ENUM64.
        KIND_STRUCT | KIND_UNION | 15 | 19 => Some(RECORD_WORDS * count),
        _ => None,
    }
}
