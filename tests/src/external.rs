//! Drives the third-party programs that suites run beside a gateway: a [`browser`], a
//! [`collector`], a [`kafka`] broker, an [`emulator`] for other kernels, and the conformance suites
//! for [`http2`] and [`websocket`].

pub mod browser;
pub mod collector;
pub mod emulator;
pub mod http2;
pub mod kafka;
pub mod websocket;
