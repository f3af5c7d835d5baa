//! A macro for structures that kernel and user space share. The compiler checks their layout.

/// A fixed-size field of a record. Only user space converts records to bytes; the eBPF programs use
/// them in place.
#[cfg(not(target_arch = "bpf"))]
pub(crate) trait RecordField: Copy {
    fn store(self, out: &mut [u8]);
    fn load(bytes: &[u8]) -> Self;
}

#[cfg(not(target_arch = "bpf"))]
macro_rules! integer_field {
    ($($integer:ty),*) => {$(
        impl RecordField for $integer {
            fn store(self, out: &mut [u8]) {
                out.copy_from_slice(&self.to_ne_bytes());
            }

            fn load(bytes: &[u8]) -> Self {
                let mut array = [0; size_of::<Self>()];
                array.copy_from_slice(bytes);
                Self::from_ne_bytes(array)
            }
        }
    )*};
}

#[cfg(not(target_arch = "bpf"))]
integer_field!(u16, u32, u64);

/// Declares a `#[repr(C)]` structure with explicit size and offsets. Wrong offsets, a wrong size
/// and padding fail to compile: padding would expose kernel memory, and make equal map keys differ.
macro_rules! record {
    (
        $(#[$struct_attribute:meta])*
        pub struct $name:ident: $size:literal bytes {
            $($(#[$field_attribute:meta])* $offset:literal => $field:ident: $kind:ty,)*
        }
    ) => {
        $(#[$struct_attribute])*
        #[repr(C)]
        #[derive(Clone, Copy, PartialEq, Eq, Default)]
        pub struct $name {
            $($(#[$field_attribute])* pub $field: $kind,)*
        }

        const _: () = assert!(size_of::<$name>() == $size);
        const _: () = assert!(0 $(+ size_of::<$kind>())* == $size);
        $(const _: () = assert!(core::mem::offset_of!($name, $field) == $offset);)*

        #[cfg(not(target_arch = "bpf"))]
        impl $name {
            /// Encodes the record in native byte order, as the kernel reads it.
            pub fn to_bytes(self) -> [u8; $size] {
                let mut bytes = [0; $size];
                $crate::record::RecordField::store(self, &mut bytes);
                bytes
            }

            /// Decodes a record in native byte order. Every bit pattern is valid.
            pub fn from_bytes(bytes: &[u8; $size]) -> Self {
                $crate::record::RecordField::load(bytes)
            }
        }

        #[cfg(not(target_arch = "bpf"))]
        impl $crate::record::RecordField for $name {
            fn store(self, out: &mut [u8]) {
                $($crate::record::RecordField::store(
                    self.$field,
                    &mut out[$offset..$offset + size_of::<$kind>()],
                );)*
            }

            fn load(bytes: &[u8]) -> Self {
                Self {
                    $($field: $crate::record::RecordField::load(
                        &bytes[$offset..$offset + size_of::<$kind>()],
                    ),)*
                }
            }
        }
    };
}

/// Declares a newtype over `u32` that can be a field of a record.
macro_rules! word {
    ($(#[$attribute:meta])* pub struct $name:ident;) => {
        $(#[$attribute])*
        #[repr(transparent)]
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        pub struct $name(pub u32);

        #[cfg(not(target_arch = "bpf"))]
        impl $crate::record::RecordField for $name {
            fn store(self, out: &mut [u8]) {
                $crate::record::RecordField::store(self.0, out);
            }

            fn load(bytes: &[u8]) -> Self {
                Self($crate::record::RecordField::load(bytes))
            }
        }
    };
}

/// Declares a `word!` that is a set of bits.
macro_rules! flags {
    ($(#[$attribute:meta])* pub struct $name:ident;) => {
        $crate::record::word! { $(#[$attribute])* pub struct $name; }

        impl $name {
            /// Returns whether all of `flags` are set.
            pub const fn has(self, flags: Self) -> bool {
                self.0 & flags.0 == flags.0
            }

            /// Returns these flags without `flags`.
            #[inline(always)]
            pub const fn without(self, flags: Self) -> Self {
                Self(self.0 & !flags.0)
            }

            /// Returns the union with `flags`.
            pub const fn with(self, flags: Self) -> Self {
                Self(self.0 | flags.0)
            }
        }
    };
}

pub(crate) use {flags, record, word};
