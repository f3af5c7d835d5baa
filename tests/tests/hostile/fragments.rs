//! HTTP/2 peers that obey flow control, and spread a body that nobody reads over many frames and
//! read buffers.

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use slimfaas_tests::gateway::{Fixed, Gateway};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// Frame types and flags (RFC 9113 §6).
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const UNKNOWN: u8 = 0xee;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;

const MEMORY_BYTES: u64 = 60 << 20;

/// Fragments per connection, which fit the smallest window.
const FRAGMENTS: usize = 60;

/// Header block of status 200.
const RESPONSE: &[u8] = b"\x88";

/// A payload as large as h2's read buffer.
static FILLER: [u8; 8192] = [0; 8192];

/// Initial size of a flow-control window, in bytes.
const DEFAULT_WINDOW: i64 = 65_535;

/// One end of a connection. Its streams receive no data until it opens their windows.
struct Peer {
    socket: TcpStream,
    stream_window: i64,
    /// Window updates minus bytes sent, by stream; 0 is the connection.
    balances: BTreeMap<u32, i64>,
}

impl Peer {
    async fn new(socket: TcpStream) -> io::Result<Self> {
        socket.set_nodelay(true)?;
        let mut peer = Self {
            socket,
            stream_window: DEFAULT_WINDOW,
            balances: BTreeMap::new(),
        };
        peer.write(SETTINGS, 0, 0, &[0, 4, 0, 0, 0, 0]).await?;
        peer.open_window(0).await?;
        Ok(peer)
    }

    async fn accept(mut socket: TcpStream) -> io::Result<Self> {
        socket.read_exact(&mut [0; 24]).await?;
        Self::new(socket).await
    }

    async fn write(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) -> io::Result<()> {
        let length = (payload.len() as u32).to_be_bytes();
        self.socket
            .write_all(&[&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat())
            .await
    }

    async fn open_window(&mut self, stream: u32) -> io::Result<()> {
        self.write(WINDOW_UPDATE, 0, stream, &(1_u32 << 30).to_be_bytes())
            .await
    }

    /// Handles the next frame, and returns its type, stream and payload.
    async fn read(&mut self) -> io::Result<(u8, u32, Vec<u8>)> {
        let number = |bytes: &[u8]| {
            bytes
                .iter()
                .fold(0_u32, |sum, byte| (sum << 8) | u32::from(*byte))
        };
        let mut header = [0_u8; 9];
        self.socket.read_exact(&mut header).await?;
        let (kind, stream, mut payload) = (
            header[3],
            number(&header[5..]),
            vec![0_u8; number(&header[..3]) as usize],
        );
        self.socket.read_exact(&mut payload).await?;
        match (kind, header[4]) {
            (SETTINGS, 0) => {
                if let Some(window) = payload
                    .chunks(6)
                    .find(|setting| setting.starts_with(&[0, 4]))
                {
                    self.stream_window = number(&window[2..]).into();
                }
                self.write(SETTINGS, ACK, 0, &[]).await?;
            }
            (PING, 0) => self.write(PING, ACK, 0, &payload).await?,
            (WINDOW_UPDATE, _) => {
                *self.balances.entry(stream).or_default() += i64::from(number(&payload))
            }
            (GOAWAY, _) => {
                return Err(io::Error::other(format!(
                    "GOAWAY {}",
                    payload.escape_ascii()
                )));
            }
            _ => {}
        }
        Ok((kind, stream, payload))
    }

    /// Returns the payloads of the next frames of one type and stream, until they amount to
    /// `bytes`.
    async fn receive(&mut self, kind: u8, stream: u32, bytes: usize) -> Result<Vec<u8>> {
        let mut received = Vec::new();
        while received.len() < bytes {
            let (next_kind, next_stream, payload) = self.read().await?;
            ensure!(
                next_kind != RST_STREAM,
                "stream {next_stream} was reset: {payload:?}"
            );
            if (next_kind, next_stream) == (kind, stream) {
                received.extend(payload);
            }
        }
        Ok(received)
    }

    fn may_send(&self, stream: u32, bytes: usize) -> bool {
        let balance = |id: u32| self.balances.get(&id).copied().unwrap_or(0);
        (DEFAULT_WINDOW + balance(0)).min(self.stream_window + balance(stream)) >= bytes as i64
    }

    async fn send_data(&mut self, stream: u32, payload: &[u8]) -> io::Result<()> {
        while !self.may_send(stream, payload.len()) {
            self.read().await?;
        }
        for id in [0, stream] {
            *self.balances.entry(id).or_default() -= payload.len() as i64;
        }
        self.write(DATA, 0, stream, payload).await
    }
}

/// Responds to each request with 256 KiB in small frames between unknown ones, and never finishes.
pub(super) async fn serve(socket: TcpStream) -> io::Result<()> {
    let (mut peer, mut frames_left) = (Peer::accept(socket).await?, BTreeMap::<u32, usize>::new());
    loop {
        let (kind, stream, _) = peer.read().await?;
        if kind == HEADERS {
            peer.write(HEADERS, END_HEADERS, stream, RESPONSE).await?;
            frames_left.insert(stream, 1024);
        } else if kind == RST_STREAM {
            frames_left.remove(&stream);
        }
        for (&stream, left) in &mut frames_left {
            while *left > 0 && peer.may_send(stream, 256) {
                peer.send_data(stream, &FILLER[..256]).await?;
                peer.write(UNKNOWN, 0, 0, &FILLER).await?;
                *left -= 1;
            }
        }
    }
}

/// Opens the streams 1 and 3 through the gateway, and returns the client and the function.
async fn connect(
    gateway: &Gateway,
    listener: &TcpListener,
    function: &str,
) -> Result<(Peer, Peer)> {
    // The header block of `POST /function/{function}/x`, for a name of two characters.
    let request = [
        b"\x83\x86\x04\x0e/function/",
        function.as_bytes(),
        b"/x\x01\x01h",
    ]
    .concat();
    let mut socket = TcpStream::connect(gateway.address).await?;
    socket
        .write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        .await?;
    let mut client = Peer::new(socket).await?;
    client.write(HEADERS, END_HEADERS, 1, &request).await?;
    let mut function = Peer::accept(listener.accept().await?.0).await?;
    function.receive(HEADERS, 1, 1).await?;
    client.write(HEADERS, END_HEADERS, 3, &request).await?;
    function.receive(HEADERS, 3, 1).await?;
    for stream in [1, 3] {
        function
            .write(HEADERS, END_HEADERS, stream, RESPONSE)
            .await?;
        client.receive(HEADERS, stream, 1).await?;
    }
    Ok((client, function))
}

/// Sends fragments on the stalled stream 1. Between them are unknown frames, or data of stream 3,
/// which is read.
async fn send_fragments(
    sender: &mut Peer,
    receiver: &mut Peer,
    is_multiplexed: bool,
) -> Result<()> {
    receiver.open_window(3).await?;
    for _ in 0..FRAGMENTS {
        sender.send_data(1, &FILLER[..256]).await?;
        for _ in 0..2 {
            if is_multiplexed {
                sender.send_data(3, &FILLER).await?;
                receiver.receive(DATA, 3, FILLER.len()).await?;
            } else {
                sender.write(UNKNOWN, 0, 0, &FILLER).await?;
            }
        }
    }
    sender.write(PING, 0, 0, &[0; 8]).await?;
    sender.receive(PING, 0, 8).await.map(drop)
}

async fn check(is_upload: bool, is_multiplexed: bool) -> Result<()> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let url = format!("http://{}", listener.local_addr()?);
    let annotations = json!({"SlimFaas/AppProtocol": "h2c", "SlimFaas/OpenApi": "none"});
    // Each function gets a connection of its own.
    let names = || (10..90).map(|number| number.to_string());
    let gateway = names()
        .fold(Fixed::new(), |fixed, name| {
            fixed.function(&name, &url, &annotations)
        })
        .set("SlimFaas__Limits__MemoryBytes", MEMORY_BYTES)
        .set("SlimFaas__Limits__ConnectTimeoutSeconds", 60)
        .set("SlimFaas__Limits__BodyBytesPerSecond", 0)
        .set("SlimFaas__Limits__ResponseBytesPerSecond", 0)
        .start()?;
    let (before, mut held) = (gateway.peak_memory()?, Vec::new());
    for name in names() {
        let (client, function) = connect(&gateway, &listener, &name).await?;
        let (mut sender, mut receiver) = if is_upload {
            (client, function)
        } else {
            (function, client)
        };
        if send_fragments(&mut sender, &mut receiver, is_multiplexed)
            .await
            .is_ok()
        {
            held.push((sender, receiver));
        }
    }
    let growth = (gateway.peak_memory()? - before) << 10;
    ensure!(
        held.len() < names().count(),
        "no connection was closed; the gateway grew by {growth} bytes"
    );
    ensure!(
        growth < MEMORY_BYTES * 3 / 4,
        "the gateway grew by {growth} bytes"
    );
    let (_, receiver) = held
        .first_mut()
        .context("connections were closed without memory pressure")?;
    receiver.open_window(1).await?;
    receiver.receive(DATA, 1, FRAGMENTS * 256).await.map(drop)
}

#[test]
fn fragments_end_their_connection_before_memory_is_exhausted() -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    for (is_upload, is_multiplexed) in [(false, false), (false, true), (true, false), (true, true)]
    {
        let case = async {
            tokio::time::timeout(Duration::from_secs(200), check(is_upload, is_multiplexed)).await?
        };
        runtime
            .block_on(case)
            .with_context(|| format!("upload: {is_upload}, multiplexed: {is_multiplexed}"))?;
    }
    Ok(())
}
