//! Writes the output of all processes to one terminal, line by line, like compose.
//!
//! A thread writes the lines from a bounded channel. If the terminal is slower than the processes,
//! lines are dropped and counted, so that neither processes nor the gateway wait for it.

use std::collections::VecDeque;
use std::io::{IsTerminal, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use bytes::Bytes;
use futures::stream;
use slimfaas_config::plural::counted;
use slimfaas_orchestrator::logs::LogStream;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::sync::watch;

/// Maximum number of queued lines; in practice a few hundred kilobytes.
const LINES_MAX: usize = 4096;
/// Line length in bytes at which a line is split.
const LINE_BYTES_MAX: usize = 8 * 1024;

/// Compose's colours, then their bright forms.
const COLOURS: [u8; 10] = [36, 33, 32, 35, 34, 96, 93, 92, 95, 94];

/// The shared destination for the output of all child processes.
#[derive(Clone)]
pub struct Output {
    lines: SyncSender<Vec<u8>>,
    dropped: Arc<AtomicU64>,
    colour: bool,
}

impl Output {
    /// Writes to standard output, with colours on a terminal unless `no_color`.
    pub fn to_stdout(no_color: bool) -> Self {
        let stdout = std::io::stdout();
        let colour = stdout.is_terminal() && !no_color;
        Self::new(stdout, colour)
    }

    /// Writes to any writer, which may block.
    pub fn new(writer: impl Write + Send + 'static, colour: bool) -> Self {
        let (lines, receiver) = sync_channel(LINES_MAX);
        let dropped = Arc::new(AtomicU64::new(0));
        let dropped_by_senders = Arc::clone(&dropped);

        // The thread ends with the last sender, or when the terminal is closed. The processes
        // continue without it.
        let spawned = std::thread::Builder::new()
            .name("process-output".into())
            .spawn(move || write_lines(writer, &receiver, &dropped_by_senders));
        if let Err(error) = spawned {
            tracing::warn!(
                %error,
                "failed to start the output thread; the output of processes is not shown"
            );
        }

        Self {
            lines,
            dropped,
            colour,
        }
    }

    /// The output of one process. `position` selects the colour, `width` aligns the prefixes.
    pub(crate) fn source(&self, name: &str, position: usize, width: usize) -> OutputSource {
        let prefix = if self.colour {
            let colour = COLOURS[position % COLOURS.len()];
            format!("\x1b[{colour}m{name:width$} |\x1b[0m ")
        } else {
            format!("{name:width$} | ")
        };

        OutputSource {
            output: self.clone(),
            prefix: prefix.into_bytes(),
        }
    }
}

fn write_lines(
    mut writer: impl Write,
    lines: &Receiver<Vec<u8>>,
    dropped: &AtomicU64,
) -> std::io::Result<()> {
    while let Ok(line) = lines.recv() {
        let count = dropped.swap(0, Ordering::Relaxed);
        writer.write_all(&line)?;

        if count > 0 {
            let count = counted(count, "line");
            let note = format!("({count} dropped: the terminal is slower than the processes)\n");
            writer.write_all(note.as_bytes())?;
        }
        writer.flush()?;
    }
    Ok(())
}

#[derive(Clone)]
pub(crate) struct OutputSource {
    output: Output,
    prefix: Vec<u8>,
}

impl OutputSource {
    /// Queues a line, or counts it as dropped.
    pub(crate) fn line(&self, text: &[u8]) {
        let mut line = Vec::with_capacity(self.prefix.len() + text.len() + 1);
        line.extend_from_slice(&self.prefix);
        line.extend_from_slice(text);
        line.push(b'\n');

        if self.output.lines.try_send(line).is_err() {
            self.output.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Shows the lines of a pipe until it ends, and copies the data to `tails`.
    pub(crate) async fn pump(self, mut pipe: impl AsyncRead + Unpin, tails: Vec<Arc<OutputTail>>) {
        let mut pending = Vec::new();
        let mut buffer = vec![0; LINE_BYTES_MAX];
        while let Ok(length @ 1..) = pipe.read(&mut buffer).await {
            let chunk = &buffer[..length];
            for tail in &tails {
                tail.push(chunk);
            }
            self.show_lines(&mut pending, chunk);
        }

        if !pending.is_empty() {
            self.line(&pending);
        }
    }

    /// Shows the lines that `chunk` completes, and leaves the start of the next one in `pending`.
    fn show_lines(&self, pending: &mut Vec<u8>, chunk: &[u8]) {
        for piece in chunk.split_inclusive(|byte| *byte == b'\n') {
            pending.extend_from_slice(piece);

            if let Some(line) = pending.strip_suffix(b"\n") {
                self.line(line.strip_suffix(b"\r").unwrap_or(line));
                pending.clear();
            } else if pending.len() >= LINE_BYTES_MAX {
                self.line(pending);
                pending.clear();
            }
        }
    }
}

/// The last output of a job run, a replica or a function, for readers.
pub(crate) struct OutputTail {
    max: usize,
    written: watch::Sender<OutputBuffer>,
}

#[derive(Default)]
struct OutputBuffer {
    bytes: VecDeque<u8>,
    /// Bytes before `bytes` that were dropped.
    forgotten: u64,
    is_closed: bool,
}

impl OutputBuffer {
    /// Returns the offset after the last byte.
    fn end(&self) -> u64 {
        self.forgotten + self.bytes.len() as u64
    }

    /// Copies what is still kept from the offset `from` on.
    fn copy_from(&self, from: u64) -> Bytes {
        let skipped = usize::try_from(from.saturating_sub(self.forgotten)).unwrap_or(usize::MAX);
        self.bytes.iter().skip(skipped).copied().collect()
    }
}

impl OutputTail {
    pub(crate) fn new(max: usize) -> Self {
        Self {
            max,
            written: watch::Sender::default(),
        }
    }

    fn push(&self, bytes: &[u8]) {
        self.written.send_modify(|written| {
            written.bytes.extend(bytes);
            let over = written.bytes.len().saturating_sub(self.max);
            written.bytes.drain(..over);
            written.forgotten += over as u64;
        });
    }

    pub(crate) fn close(&self) {
        self.written.send_modify(|written| written.is_closed = true);
    }

    /// Streams the output from byte offset `from`.
    pub(crate) fn stream(self: Arc<Self>, from: u64, follow: bool) -> LogStream {
        Box::pin(stream::unfold(
            (self, from),
            move |(output, from)| async move {
                let (chunk, next) = output.after(from, follow).await?;
                Some((Ok(chunk), (output, next)))
            },
        ))
    }

    /// Returns the byte offset of the last `lines` lines.
    pub(crate) fn last_lines(&self, lines: u32) -> u64 {
        let written = self.written.borrow();
        if lines == 0 {
            return written.end();
        }

        // The last byte is skipped, since a trailing newline does not start another line.
        let mut found = 0;
        for (position, byte) in written.bytes.iter().enumerate().rev().skip(1) {
            if *byte == b'\n' {
                found += 1;
            }
            if found == lines {
                return written.forgotten + position as u64 + 1;
            }
        }
        written.forgotten
    }

    /// Returns the kept output from byte `from` on, and the position of its end. With `follow` it
    /// waits for more output. `None`: the end was reached.
    pub(crate) async fn after(&self, from: u64, follow: bool) -> Option<(Bytes, u64)> {
        let mut changes = self.written.subscribe();
        let readable =
            changes.wait_for(|written| written.end() > from || written.is_closed || !follow);
        let written = readable.await.ok()?;

        if written.end() <= from {
            return None;
        }
        Some((written.copy_from(from), written.end()))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;
    use std::time::Duration;

    use super::*;

    /// Sends the output to the test.
    struct Wire(std::sync::mpsc::Sender<Vec<u8>>);

    impl Write for Wire {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0.send(bytes.to_vec()).map_err(std::io::Error::other)?;
            Ok(bytes.len())
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    async fn printed(input: &[u8], colour: bool) -> String {
        let (sender, receiver) = channel();
        let output = Output::new(Wire(sender), colour);
        output.source("fib-0", 1, 7).pump(input, Vec::new()).await;
        drop(output);
        String::from_utf8(receiver.iter().flatten().collect()).unwrap()
    }

    #[tokio::test]
    async fn prefixes_lines() {
        assert_eq!(
            printed(b"a\nb\r\n\nc", false).await,
            "fib-0   | a\nfib-0   | b\nfib-0   | \nfib-0   | c\n"
        );
        assert_eq!(printed(b"a\n", true).await, "\x1b[33mfib-0   |\x1b[0m a\n");
        assert_eq!(printed(b"", false).await, "");
    }

    #[tokio::test]
    async fn splits_lines_without_end() {
        let printed = printed(&[b'x'; 100_000], false).await;
        assert!(printed.lines().all(|line| line.len() <= 2 * LINE_BYTES_MAX));
        assert_eq!(printed.bytes().filter(|b| *b == b'x').count(), 100_000);
    }

    #[tokio::test]
    async fn keeps_and_follows_the_last_output() {
        let kept = OutputTail::new(4);
        assert_eq!(kept.after(0, false).await, None);

        kept.push(b"abc");
        assert_eq!(
            kept.after(0, false).await,
            Some((Bytes::from_static(b"abc"), 3))
        );

        kept.push(b"def");
        assert_eq!(
            kept.after(3, true).await,
            Some((Bytes::from_static(b"def"), 6))
        );
        assert_eq!(
            kept.after(0, true).await,
            Some((Bytes::from_static(b"cdef"), 6)),
            "the first two were dropped"
        );

        let (more, ()) = tokio::join!(kept.after(6, true), async { kept.push(b"g") });
        assert_eq!(more, Some((Bytes::from_static(b"g"), 7)));

        let (end, ()) = tokio::join!(kept.after(7, true), async { kept.close() });
        assert_eq!(end, None);
    }

    #[test]
    fn finds_the_last_lines() {
        let kept = OutputTail::new(8);
        assert_eq!(kept.last_lines(3), 0);

        kept.push(b"1\n2\n3\n4\n5");
        for (lines, expected) in [(0, 9), (1, 8), (2, 6), (3, 4), (9, 1)] {
            assert_eq!(kept.last_lines(lines), expected, "{lines}");
        }

        kept.push(b"\n");
        assert_eq!(kept.last_lines(1), 8);
    }

    #[test]
    fn blocked_terminal_blocks_no_process() {
        /// Blocks until the test releases it.
        struct BlockedWriter {
            released: Receiver<()>,
            wire: Wire,
        }

        impl Write for BlockedWriter {
            fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
                let _ = self.released.recv();
                self.wire.write(bytes)
            }

            fn flush(&mut self) -> std::io::Result<()> {
                Ok(())
            }
        }

        let (release, released) = channel();
        let (sender, receiver) = channel();
        let wire = Wire(sender);
        let output = Output::new(BlockedWriter { released, wire }, false);
        let source = output.source("fib-0", 0, 5);

        for _ in 0..LINES_MAX + 100 {
            source.line(b"x");
        }
        drop(release);
        drop((output, source));

        let mut written: Vec<u8> = Vec::new();
        while let Ok(bytes) = receiver.recv_timeout(Duration::from_secs(60)) {
            written.extend(bytes);
        }
        let text = String::from_utf8(written).unwrap();
        assert!(text.contains("lines dropped"), "{}", &text[..200]);
    }
}
