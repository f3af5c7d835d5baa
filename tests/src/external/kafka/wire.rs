//! Two requests of Kafka's protocol. They need no JVM, and can produce records that Kafka's own
//! client would not.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use bytes::{Buf as _, BufMut as _, Bytes};

use crate::wait::eventually;

const TIMEOUT: Duration = Duration::from_secs(60);
const TIMEOUT_MS: i32 = 60_000;

/// API keys with their versions.
const PRODUCE: [i16; 2] = [0, 3];
const CREATE_TOPICS: [i16; 2] = [19, 2];

/// Error codes of a partition that the broker has not opened yet.
const NOT_READY: [i16; 3] = [3, 5, 6];

/// A record in which each part is any bytes, or null.
#[derive(Clone, Debug)]
pub struct RawRecord {
    pub timestamp_ms: i64,
    pub key: Option<Vec<u8>>,
    pub value: Option<Vec<u8>>,
    pub headers: Vec<(Vec<u8>, Option<Vec<u8>>)>,
}

impl RawRecord {
    pub fn new(value: impl Into<Vec<u8>>) -> Self {
        Self {
            timestamp_ms: chrono::Utc::now().timestamp_millis(),
            key: None,
            value: Some(value.into()),
            headers: Vec::new(),
        }
    }

    pub fn key(mut self, key: impl Into<Vec<u8>>) -> Self {
        self.key = Some(key.into());
        self
    }

    pub fn header(mut self, name: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) -> Self {
        self.headers.push((name.into(), Some(value.into())));
        self
    }

    fn encode(&self, offset_delta: usize, base_timestamp_ms: i64) -> Vec<u8> {
        let no_attributes = 0;
        let mut bytes = vec![no_attributes];
        put_varint(&mut bytes, self.timestamp_ms - base_timestamp_ms);
        put_varint(&mut bytes, offset_delta as i64);
        put_nullable(&mut bytes, self.key.as_deref());
        put_nullable(&mut bytes, self.value.as_deref());

        put_varint(&mut bytes, self.headers.len() as i64);
        for (name, value) in &self.headers {
            put_nullable(&mut bytes, Some(name));
            put_nullable(&mut bytes, value.as_deref());
        }
        bytes
    }
}

pub(super) fn create_topic(broker: SocketAddr, topic: &str, partitions: u32) -> Result<()> {
    let mut request = Vec::new();
    request.put_i32(1); // topics
    put_string(&mut request, topic);
    request.put_u32(partitions);
    request.put_i16(1); // replication factor
    request.put_i32(0); // assignments
    request.put_i32(0); // configuration entries
    request.put_i32(TIMEOUT_MS);
    request.put_u8(0); // validate only

    let mut response = exchange(broker, CREATE_TOPICS, &request)?;
    // The throttle time, the number of topics and the name.
    response.advance(4 + 4 + 2 + topic.len());
    let error = response.get_i16();
    ensure!(error == 0, "creating {topic} failed with code {error}");
    Ok(())
}

pub(super) fn produce(
    broker: SocketAddr,
    topic: &str,
    partition: i32,
    records: &[RawRecord],
) -> Result<()> {
    let batch = record_batch(records);
    let mut request = Vec::new();
    request.put_i16(-1); // no transactional id
    request.put_i16(-1); // acknowledged by all replicas
    request.put_i32(TIMEOUT_MS);
    request.put_i32(1); // topics
    put_string(&mut request, topic);
    request.put_i32(1); // partitions
    request.put_i32(partition);
    request.put_i32(batch.len() as i32);
    request.put_slice(&batch);

    eventually("the broker has the records", TIMEOUT, || {
        let mut response = exchange(broker, PRODUCE, &request)?;
        // The number of topics, the name, the number of partitions and the partition.
        response.advance(4 + 2 + topic.len() + 4 + 4);
        match response.get_i16() {
            0 => Ok(Some(())),
            error if NOT_READY.contains(&error) => Ok(None),
            error => bail!("producing to {topic} failed with code {error}"),
        }
    })
}

fn record_batch(records: &[RawRecord]) -> Vec<u8> {
    let timestamps = || records.iter().map(|record| record.timestamp_ms);
    let base_timestamp_ms = timestamps().next().unwrap_or_default();

    let mut checked = Vec::new();
    checked.put_i16(0); // attributes
    checked.put_i32(records.len() as i32 - 1); // last offset delta
    checked.put_i64(base_timestamp_ms);
    checked.put_i64(timestamps().max().unwrap_or_default());
    checked.put_bytes(0xff, 8 + 2 + 4); // no producer id, epoch and sequence
    checked.put_i32(records.len() as i32);
    for (index, record) in records.iter().enumerate() {
        put_nullable(&mut checked, Some(&record.encode(index, base_timestamp_ms)));
    }

    let mut batch = Vec::new();
    batch.put_i64(0); // base offset
    batch.put_i32(4 + 1 + 4 + checked.len() as i32);
    batch.put_i32(-1); // leader epoch
    batch.put_u8(2); // format version
    batch.put_u32(crc32c(&checked));
    batch.put_slice(&checked);
    batch
}

/// Sends a request, and returns the body of its response.
fn exchange(broker: SocketAddr, [key, version]: [i16; 2], body: &[u8]) -> Result<Bytes> {
    let mut request = Vec::new();
    request.put_i16(key);
    request.put_i16(version);
    request.put_i32(0); // correlation id
    put_string(&mut request, "tests");
    request.put_slice(body);

    let mut stream = TcpStream::connect(broker)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(&u32::try_from(request.len())?.to_be_bytes())?;
    stream.write_all(&request)?;

    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    let mut response = vec![0; u32::from_be_bytes(length) as usize];
    stream.read_exact(&mut response)?;

    let correlation_id_bytes = 4;
    Ok(Bytes::from(response).slice(correlation_id_bytes..))
}

fn put_string(bytes: &mut Vec<u8>, text: &str) {
    bytes.put_i16(text.len() as i16);
    bytes.put_slice(text.as_bytes());
}

fn put_nullable(bytes: &mut Vec<u8>, value: Option<&[u8]>) {
    put_varint(bytes, value.map_or(-1, |value| value.len() as i64));
    bytes.put_slice(value.unwrap_or_default());
}

fn put_varint(bytes: &mut Vec<u8>, number: i64) {
    let mut zigzag = ((number << 1) ^ (number >> 63)) as u64;
    while zigzag >= 0x80 {
        bytes.put_u8(zigzag as u8 | 0x80);
        zigzag >>= 7;
    }
    bytes.put_u8(zigzag as u8);
}

fn crc32c(bytes: &[u8]) -> u32 {
    const POLYNOMIAL: u32 = 0x82f6_3b78;

    let mut crc = u32::MAX;
    for byte in bytes {
        crc ^= u32::from(*byte);
        for _ in 0..8 {
            crc = (crc >> 1) ^ (POLYNOMIAL * (crc & 1));
        }
    }
    !crc
}
