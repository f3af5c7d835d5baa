//! The binary form of everything that is stored or sent: variable-length integers and length-prefixed bytes, without
//! field names.
//!
//! `record!` and `tagged!` declare a type and its form at once: fields are written in the order of their declaration.
//! Decoded [`Bytes`] share the memory of the buffer.

use std::sync::Arc;

use bytes::Bytes;

use crate::function::FunctionId;

/// The bytes are not what this version writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct DecodeError(pub &'static str);

pub type Result<T> = std::result::Result<T, DecodeError>;

/// A value with a binary form.
pub trait Codec: Sized {
    fn write(&self, writer: &mut Writer);

    fn read(reader: &mut Reader) -> Result<Self>;

    /// The value of a table's row.
    fn to_row(&self) -> Vec<u8> {
        // Enough for an element without failed attempts, so that the buffer need not grow.
        let mut writer = Writer::with_capacity(128);
        self.write(&mut writer);
        writer.0
    }

    /// Fails if bytes are left over.
    fn from_row(row: Bytes) -> Result<Self> {
        let mut reader = Reader::new(row);
        let value = Self::read(&mut reader)?;
        reader.end()?;
        Ok(value)
    }
}

/// Declares a structure with a [`Codec`]. `field: Type as form` uses the functions `write` and `read` of the module `form`.
#[doc(hidden)]
#[macro_export]
macro_rules! record {
    (
        $(#[$attribute:meta])*
        $visible:vis struct $name:ident {
            $($(#[$field_attribute:meta])* $field_visible:vis $field:ident: $kind:ty $(as $form:ident)?,)*
        }
    ) => {
        $(#[$attribute])*
        $visible struct $name {
            $($(#[$field_attribute])* $field_visible $field: $kind,)*
        }

        impl $crate::codec::Codec for $name {
            fn write(&self, writer: &mut $crate::codec::Writer) {
                $($crate::codec::write_field!(writer, &self.$field $(, $form)?);)*
            }

            fn read(reader: &mut $crate::codec::Reader) -> $crate::codec::Result<Self> {
                Ok(Self { $($field: $crate::codec::read_field!(reader, $kind $(, $form)?),)* })
            }
        }
    };
}

/// Declares an enumeration with a [`Codec`]. The number of a variant is the first byte; its fields follow.
#[doc(hidden)]
#[macro_export]
macro_rules! tagged {
    (
        $(#[$attribute:meta])*
        $visible:vis enum $name:ident {
            $(
                $(#[$variant_attribute:meta])*
                $variant:ident
                $(($inner:ty $(as $inner_form:ident)?))?
                $({ $($field:ident: $kind:ty $(as $form:ident)?),* $(,)? })?
                = $tag:literal,
            )*
        }
    ) => {
        $(#[$attribute])*
        $visible enum $name {
            $($(#[$variant_attribute])* $variant $(($inner))? $({ $($field: $kind),* })?,)*
        }

        impl $crate::codec::Codec for $name {
            fn write(&self, writer: &mut $crate::codec::Writer) {
                match self {
                    $(Self::$variant $(($crate::codec::binding!(inner, $inner)))? $({ $($field),* })? => {
                        writer.byte($tag);
                        $($crate::codec::write_field!(
                            writer, $crate::codec::binding!(inner, $inner) $(, $inner_form)?
                        );)?
                        $($($crate::codec::write_field!(writer, $field $(, $form)?);)*)?
                    })*
                }
            }

            fn read(reader: &mut $crate::codec::Reader) -> $crate::codec::Result<Self> {
                Ok(match reader.byte()? {
                    $($tag => Self::$variant
                        $(($crate::codec::read_field!(reader, $inner $(, $inner_form)?)))?
                        $({ $($field: $crate::codec::read_field!(reader, $kind $(, $form)?)),* })?,)*
                    _ => {
                        return Err($crate::codec::DecodeError(concat!(
                            "has an unknown kind of ",
                            stringify!($name)
                        )));
                    }
                })
            }
        }
    };
}

#[doc(hidden)]
#[macro_export]
macro_rules! write_field {
    ($writer:ident, $value:expr) => {
        $crate::codec::Codec::write($value, $writer)
    };
    ($writer:ident, $value:expr, $form:ident) => {
        $form::write($value, $writer)
    };
}

#[doc(hidden)]
#[macro_export]
macro_rules! read_field {
    ($reader:ident, $kind:ty) => {
        <$kind as $crate::codec::Codec>::read($reader)?
    };
    ($reader:ident, $kind:ty, $form:ident) => {
        $form::read($reader)?
    };
}

/// `$name`, once for each type.
#[doc(hidden)]
#[macro_export]
macro_rules! binding {
    ($name:ident, $kind:ty) => {
        $name
    };
}

#[doc(hidden)]
pub use {binding, read_field, write_field};
#[doc(inline)]
pub use {record, tagged};

/// Eight bytes, the highest first: identifiers that use all their bits.
pub mod fixed {
    use super::{Reader, Result, Writer};

    pub fn write(value: &u64, writer: &mut Writer) {
        writer.fixed(*value);
    }

    pub fn read(reader: &mut Reader) -> Result<u64> {
        reader.fixed()
    }
}

macro_rules! primitives {
    ($($kind:ty: $write:expr, $read:expr;)*) => {$(
        impl Codec for $kind {
            fn write(&self, writer: &mut Writer) {
                let write: fn(&mut Writer, &Self) = $write;
                write(writer, self);
            }

            fn read(reader: &mut Reader) -> Result<Self> {
                $read(reader)
            }
        }
    )*};
}

primitives! {
    u16: |writer, value| writer.number(u64::from(*value)), Reader::narrow;
    u32: |writer, value| writer.number(u64::from(*value)), Reader::narrow;
    u64: |writer, value| writer.number(*value), Reader::number;
    bool: |writer, value| writer.flag(*value), Reader::flag;
    Bytes: |writer, value| writer.bytes(value), Reader::bytes;
    String: |writer, value| writer.text(value), Reader::text;
}

impl<const N: usize> Codec for [u8; N] {
    fn write(&self, writer: &mut Writer) {
        writer.raw(self);
    }

    fn read(reader: &mut Reader) -> Result<Self> {
        reader.array()
    }
}

impl<T: Codec> Codec for Option<T> {
    fn write(&self, writer: &mut Writer) {
        writer.option(self.as_ref(), |writer, value| value.write(writer));
    }

    fn read(reader: &mut Reader) -> Result<Self> {
        reader.option(T::read)
    }
}

impl<T: Codec> Codec for Vec<T> {
    fn write(&self, writer: &mut Writer) {
        writer.list(self.iter(), |writer, item| item.write(writer));
    }

    fn read(reader: &mut Reader) -> Result<Self> {
        reader.list(T::read)
    }
}

impl<A: Codec, B: Codec> Codec for (A, B) {
    fn write(&self, writer: &mut Writer) {
        self.0.write(writer);
        self.1.write(writer);
    }

    fn read(reader: &mut Reader) -> Result<Self> {
        Ok((A::read(reader)?, B::read(reader)?))
    }
}

impl Codec for FunctionId {
    fn write(&self, writer: &mut Writer) {
        writer.text(&self.namespace);
        writer.text(&self.name);
    }

    fn read(reader: &mut Reader) -> Result<Self> {
        let mut name = || Ok(Arc::from(utf8(&reader.bytes()?)?));
        Ok(Self { namespace: name()?, name: name()? })
    }
}

fn utf8(bytes: &[u8]) -> Result<&str> {
    std::str::from_utf8(bytes).map_err(|_invalid| DecodeError("has text that is not UTF-8"))
}

/// Appends to a buffer.
#[derive(Default)]
pub struct Writer(pub Vec<u8>);

impl Writer {
    pub fn with_capacity(bytes: usize) -> Self {
        Self(Vec::with_capacity(bytes))
    }

    pub fn byte(&mut self, value: u8) {
        self.0.push(value);
    }

    pub fn flag(&mut self, value: bool) {
        self.0.push(u8::from(value));
    }

    /// Seven bits a byte, the lowest first.
    pub fn number(&mut self, value: u64) {
        let mut rest = value;
        while rest >= 0x80 {
            self.0.push((rest & 0x7f) as u8 | 0x80);
            rest >>= 7;
        }
        self.0.push(rest as u8);
    }

    /// See [`fixed`].
    pub fn fixed(&mut self, value: u64) {
        self.0.extend_from_slice(&value.to_be_bytes());
    }

    pub fn raw(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    pub fn bytes(&mut self, bytes: &[u8]) {
        self.number(bytes.len() as u64);
        self.raw(bytes);
    }

    pub fn text(&mut self, text: &str) {
        self.bytes(text.as_bytes());
    }

    pub fn list<T>(&mut self, items: impl ExactSizeIterator<Item = T>, mut write: impl FnMut(&mut Self, T)) {
        self.number(items.len() as u64);
        for item in items {
            write(self, item);
        }
    }

    pub fn option<T>(&mut self, value: Option<T>, write: impl FnOnce(&mut Self, T)) {
        self.flag(value.is_some());
        if let Some(value) = value {
            write(self, value);
        }
    }
}

/// Consumes a buffer from its start.
pub struct Reader {
    rest: Bytes,
    /// Bytes consumed so far.
    at: usize,
}

impl Reader {
    pub fn new(bytes: Bytes) -> Self {
        Self { rest: bytes, at: 0 }
    }

    pub fn of(bytes: &[u8]) -> Self {
        Self::new(Bytes::copy_from_slice(bytes))
    }

    pub fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// Offset from the start of the buffer.
    pub fn position(&self) -> usize {
        self.at
    }

    /// A reader of length-prefixed bytes, whose positions count from the start of this reader's buffer.
    pub fn nested(&mut self) -> Result<Self> {
        let bytes = self.bytes()?;
        Ok(Self { at: self.at - bytes.len(), rest: bytes })
    }

    /// Fails if bytes are left: a later version wrote a longer value.
    pub fn end(self) -> Result<()> {
        if self.rest.is_empty() { Ok(()) } else { Err(DecodeError("has bytes behind its end")) }
    }

    pub fn byte(&mut self) -> Result<u8> {
        let byte = *self.rest.first().ok_or(DecodeError("ends too early"))?;
        bytes::Buf::advance(&mut self.rest, 1);
        self.at += 1;
        Ok(byte)
    }

    pub fn flag(&mut self) -> Result<bool> {
        match self.byte()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(DecodeError("has a flag that is neither zero nor one")),
        }
    }

    pub fn number(&mut self) -> Result<u64> {
        let mut value = 0_u64;
        for shift in (0..64).step_by(7) {
            let byte = self.byte()?;
            let bits = u64::from(byte & 0x7f);
            if bits << shift >> shift != bits {
                break;
            }
            value |= bits << shift;
            if byte < 0x80 {
                return Ok(value);
            }
        }
        Err(DecodeError("has a number above 64 bits"))
    }

    /// A number that must fit a narrower type.
    pub fn narrow<T: TryFrom<u64>>(&mut self) -> Result<T> {
        T::try_from(self.number()?).map_err(|_too_large| DecodeError("has a number above its type's range"))
    }

    pub fn fixed(&mut self) -> Result<u64> {
        Ok(u64::from_be_bytes(self.array()?))
    }

    pub fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        let bytes = self.take(N)?;
        bytes[..].try_into().map_err(|_length| DecodeError("ends too early"))
    }

    pub fn bytes(&mut self) -> Result<Bytes> {
        let length = self.narrow()?;
        self.take(length)
    }

    pub fn text(&mut self) -> Result<String> {
        utf8(&self.bytes()?).map(str::to_owned)
    }

    pub fn list<T>(&mut self, mut read: impl FnMut(&mut Self) -> Result<T>) -> Result<Vec<T>> {
        let length: usize = self.narrow()?;
        // An item has at least one byte, so this bounds what a corrupt length can allocate.
        if length > self.rest.len() {
            return Err(DecodeError("ends too early"));
        }
        (0..length).map(|_| read(self)).collect()
    }

    pub fn option<T>(&mut self, read: impl FnOnce(&mut Self) -> Result<T>) -> Result<Option<T>> {
        if self.flag()? { read(self).map(Some) } else { Ok(None) }
    }

    fn take(&mut self, length: usize) -> Result<Bytes> {
        if length > self.rest.len() {
            return Err(DecodeError("ends too early"));
        }
        self.at += length;
        Ok(self.rest.split_to(length))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn values_round_trip(number: u64, fixed: u64, flag: bool, bytes: Vec<u8>, list: Vec<u16>, text: String) {
            let mut writer = Writer::default();
            writer.number(number);
            writer.fixed(fixed);
            writer.flag(flag);
            writer.bytes(&bytes);
            writer.list(list.iter(), |writer, item| writer.number(u64::from(*item)));
            writer.option(flag.then_some(&text), |writer, text| writer.text(text));
            let mut reader = Reader::of(&writer.0);
            prop_assert_eq!(reader.number(), Ok(number));
            prop_assert_eq!(reader.fixed(), Ok(fixed));
            prop_assert_eq!(reader.flag(), Ok(flag));
            prop_assert_eq!(reader.bytes().unwrap(), bytes);
            prop_assert_eq!(reader.list(Reader::narrow::<u16>).unwrap(), list);
            prop_assert_eq!(reader.option(Reader::text).unwrap(), flag.then_some(text));
            prop_assert_eq!(reader.end(), Ok(()));
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(bytes: Vec<u8>) {
            let mut reader = Reader::of(&bytes);
            while !reader.is_empty() && reader.list(Reader::bytes).is_ok() {}
        }
    }

    #[test]
    fn nested_positions_count_from_the_outermost_buffer() {
        let mut inner = Writer::default();
        inner.number(300);
        inner.bytes(b"abc");
        let mut outer = Writer::default();
        outer.byte(9);
        outer.bytes(&inner.0);
        let bytes = Bytes::from(outer.0);
        let mut reader = Reader::new(bytes.clone());
        reader.byte().unwrap();
        let mut nested = reader.nested().unwrap();
        assert_eq!(nested.number(), Ok(300));
        let found = nested.bytes().unwrap();
        assert_eq!(&bytes[nested.position() - found.len()..nested.position()], b"abc");
        assert_eq!(reader.position(), bytes.len());
    }

    #[test]
    fn rejects_numbers_over_64_bits() {
        let mut largest = [0xff; 10];
        largest[9] = 1;
        assert_eq!(Reader::of(&largest).number(), Ok(u64::MAX));
        largest[9] = 2;
        assert_eq!(Reader::of(&largest).number(), Err(DecodeError("has a number above 64 bits")));
        assert_eq!(Reader::of(&[0xff; 11]).number(), Err(DecodeError("has a number above 64 bits")));
    }
}
