//! The cryptography of the peer port, and the only importer of `snow`: a Noise handshake with a
//! pre-shared key, and the encryption of records.
//!
//! `NNpsk0`: gateways have no identities of their own; the shared key authenticates both as part of
//! the cluster. `psk0` mixes it into the first message, so unauthenticated callers get no reply
//! (with `psk2` they would). Two ephemeral keys give forward secrecy. The first message can be
//! replayed, so the responder trusts the initiator only after its first record.

use curve25519_dalek::MontgomeryPoint;
use snow::params::{CipherChoice, DHChoice, HashChoice};
use snow::resolvers::{CryptoResolver, RingResolver};
use snow::types::{Cipher, Dh, Hash, Random};
use snow::{Builder, HandshakeState, StatelessTransportState};

const PATTERN: &str = "Noise_NNpsk0_25519_AESGCM_SHA256";

/// Versions of the protocol are negotiated inside the handshake, so this never changes.
const PROLOGUE: &[u8] = b"slimfaas peer port, handshake 1";

/// Noise's limit for a message, with its tag.
pub(crate) const RECORD_BYTES_MAX: usize = 65_535;
pub(crate) const TAG_BYTES: usize = 16;
pub(crate) const PLAIN_BYTES_MAX: usize = RECORD_BYTES_MAX - TAG_BYTES;

/// Bytes that each handshake message adds to its payload: an ephemeral key and a tag.
pub(crate) const HANDSHAKE_OVERHEAD: usize = 32 + TAG_BYTES;

/// The peer has another key, or the data was modified.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("decryption failed")]
pub(crate) struct NotAuthentic;

pub(crate) struct Handshake(HandshakeState);

impl Handshake {
    /// Starts as the initiator; returns the first message.
    pub(crate) fn initiate(key: &[u8; 32], payload: &[u8]) -> (Self, Vec<u8>) {
        let state = builder(key).build_initiator();
        let mut handshake = Self(state.expect("the builder has all that the pattern needs"));
        let message = handshake.write(payload);
        (handshake, message)
    }

    /// Starts as the responder; returns the payload of the first message.
    pub(crate) fn respond(key: &[u8; 32], message: &[u8]) -> Result<(Self, Vec<u8>), NotAuthentic> {
        let state = builder(key).build_responder();
        let mut handshake = Self(state.expect("the builder has all that the pattern needs"));
        let payload = handshake.read(message)?;
        Ok((handshake, payload))
    }

    pub(crate) fn write(&mut self, payload: &[u8]) -> Vec<u8> {
        let mut message = vec![0; payload.len() + HANDSHAKE_OVERHEAD];
        let len = self
            .0
            .write_message(payload, &mut message)
            .expect("it is this side's turn and the buffer fits");
        message.truncate(len);
        message
    }

    pub(crate) fn read(&mut self, message: &[u8]) -> Result<Vec<u8>, NotAuthentic> {
        let mut payload = vec![0; message.len()];
        let len = self
            .0
            .read_message(message, &mut payload)
            .map_err(|_forged| NotAuthentic)?;
        payload.truncate(len);
        Ok(payload)
    }

    pub(crate) fn finish(self) -> NoiseSession {
        let transport = self.0.into_stateless_transport_mode();
        NoiseSession(transport.expect("both messages were exchanged"))
    }
}

/// Encrypts and decrypts records. The caller counts them: each number may be used once per
/// direction.
pub(crate) struct NoiseSession(StatelessTransportState);

impl NoiseSession {
    /// Appends the record of `plain` (at most [`PLAIN_BYTES_MAX`]) to `out`.
    pub(crate) fn seal(&self, number: u64, plain: &[u8], out: &mut Vec<u8>) {
        let start = out.len();
        out.resize(start + plain.len() + TAG_BYTES, 0);
        self.0
            .write_message(number, plain, &mut out[start..])
            .expect("the record fits");
    }

    /// Decrypts a record into `plain` and replaces its content.
    pub(crate) fn open(
        &self,
        number: u64,
        record: &[u8],
        plain: &mut Vec<u8>,
    ) -> Result<(), NotAuthentic> {
        plain.resize(record.len(), 0);
        let len = self
            .0
            .read_message(number, record, plain)
            .map_err(|_forged| NotAuthentic)?;
        plain.truncate(len);
        Ok(())
    }
}

fn builder(key: &[u8; 32]) -> Builder<'_> {
    let params = PATTERN.parse().expect("the pattern is valid");
    Builder::with_resolver(params, Box::new(Primitives))
        .psk(0, key)
        .and_then(|builder| builder.prologue(PROLOGUE))
        .expect("each is set once")
}

/// ring's cipher and hash, and X25519 of curve25519-dalek: ring does not expose its secret keys.
struct Primitives;

impl CryptoResolver for Primitives {
    fn resolve_rng(&self) -> Option<Box<dyn Random>> {
        Some(random())
    }

    fn resolve_dh(&self, choice: &DHChoice) -> Option<Box<dyn Dh>> {
        if !matches!(choice, DHChoice::Curve25519) {
            return None;
        }
        Some(Box::<X25519>::default())
    }

    fn resolve_hash(&self, choice: &HashChoice) -> Option<Box<dyn Hash>> {
        RingResolver.resolve_hash(choice)
    }

    fn resolve_cipher(&self, choice: &CipherChoice) -> Option<Box<dyn Cipher>> {
        RingResolver.resolve_cipher(choice)
    }
}

/// The same as snow's feature `use-curve25519`, which does not build without a second
/// implementation of a cipher and of a hash.
#[derive(Default)]
struct X25519 {
    private: [u8; 32],
    public: [u8; 32],
}

impl Dh for X25519 {
    fn name(&self) -> &'static str {
        "25519"
    }

    fn pub_len(&self) -> usize {
        32
    }

    fn priv_len(&self) -> usize {
        32
    }

    fn set(&mut self, private: &[u8]) {
        self.private.copy_from_slice(private);
        self.public = MontgomeryPoint::mul_base_clamped(self.private).to_bytes();
    }

    fn generate(&mut self, random: &mut dyn Random) -> Result<(), snow::Error> {
        let mut private = [0; 32];
        random.try_fill_bytes(&mut private)?;
        self.set(&private);
        Ok(())
    }

    fn pubkey(&self) -> &[u8] {
        &self.public
    }

    fn privkey(&self) -> &[u8] {
        &self.private
    }

    fn dh(&self, public: &[u8], out: &mut [u8]) -> Result<(), snow::Error> {
        let public = public.first_chunk::<32>().ok_or(snow::Error::Dh)?;
        let shared = MontgomeryPoint(*public).mul_clamped(self.private);
        out[..32].copy_from_slice(shared.as_bytes());
        Ok(())
    }
}

/// The only source of randomness of the peer port, so that a simulation can replace it.
fn random() -> Box<dyn Random> {
    RingResolver
        .resolve_rng()
        .expect("ring has a random source")
}

pub(crate) fn secret<const LENGTH: usize>() -> [u8; LENGTH] {
    let mut bytes = [0; LENGTH];
    random()
        .try_fill_bytes(&mut bytes)
        .expect("the kernel provides random bytes");
    bytes
}

pub(crate) fn digest(parts: &[&[u8]]) -> [u8; 32] {
    let mut hash = RingResolver
        .resolve_hash(&HashChoice::SHA256)
        .expect("ring has SHA-256");
    hash.reset();
    for part in parts {
        hash.input(part);
    }

    let mut digest = [0; 32];
    hash.result(&mut digest);
    digest
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(letter: &str) -> [u8; 32] {
        digest(&[letter.as_bytes()])
    }

    fn sessions() -> (NoiseSession, NoiseSession) {
        let (mut caller, first) = Handshake::initiate(&key("a"), b"hello");
        let (mut responder, hello) = Handshake::respond(&key("a"), &first).unwrap();
        assert_eq!(hello, b"hello");

        let second = responder.write(b"welcome");
        assert_eq!(caller.read(&second).unwrap(), b"welcome");
        (caller.finish(), responder.finish())
    }

    #[test]
    fn records_are_bound_to_their_connection_direction_and_number() {
        let (caller, responder) = sessions();
        let (other, _) = sessions();
        let mut record = Vec::new();
        caller.seal(7, b"one", &mut record);

        let mut plain = Vec::new();
        responder.open(7, &record, &mut plain).unwrap();
        assert_eq!(plain, b"one");

        assert_eq!(responder.open(8, &record, &mut plain), Err(NotAuthentic));
        assert_eq!(other.open(7, &record, &mut plain), Err(NotAuthentic));
        assert_eq!(caller.open(7, &record, &mut plain), Err(NotAuthentic));

        record[0] ^= 1;
        assert_eq!(responder.open(7, &record, &mut plain), Err(NotAuthentic));
    }

    #[test]
    fn largest_record_fits() {
        let (caller, responder) = sessions();
        let mut record = Vec::new();
        caller.seal(0, &vec![1; PLAIN_BYTES_MAX], &mut record);
        assert_eq!(record.len(), RECORD_BYTES_MAX);

        let mut plain = Vec::new();
        responder.open(0, &record, &mut plain).unwrap();
        assert_eq!(plain, vec![1; PLAIN_BYTES_MAX]);
    }

    #[test]
    fn rejects_another_key_at_the_first_message() {
        let (_caller, first) = Handshake::initiate(&key("a"), b"hello");
        assert!(Handshake::respond(&key("b"), &first).is_err());
        assert!(Handshake::respond(&key("a"), &first[..40]).is_err());
        assert!(Handshake::respond(&key("a"), &[]).is_err());
    }

    #[test]
    fn replaying_the_first_message_does_not_reveal_the_session() {
        let (_gone, first) = Handshake::initiate(&key("a"), b"hello");
        let (mut responder, _) = Handshake::respond(&key("a"), &first).unwrap();
        let _second = responder.write(b"welcome");

        let (forger, _) = sessions();
        let mut record = Vec::new();
        forger.seal(0, b"x", &mut record);
        assert_eq!(
            responder.finish().open(0, &record, &mut Vec::new()),
            Err(NotAuthentic)
        );
    }

    fn bytes(hex: &str) -> Vec<u8> {
        (0..hex.len())
            .step_by(2)
            .map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap())
            .collect()
    }

    #[test]
    fn curve_matches_rfc_7748() {
        // Section 6.1, Bob's keys.
        let mut bob = X25519::default();
        bob.set(&bytes(
            "5dab087e624a8a4b79e17f8b83800ee66f3bb1292618b6fd1c2f8b27ff88e0eb",
        ));
        assert_eq!(
            bob.pubkey(),
            bytes("de9edb7d7b7dc1b4d35b61c2ece435373f8343c85b78674dadfc7e146f882b4f")
        );

        // Section 5.2, the first iteration.
        let nine = bytes(&format!("09{}", "00".repeat(31)));
        let mut nines = X25519::default();
        let mut shared = [0; 32];
        nines.set(&nine);
        nines.dh(&nine, &mut shared).unwrap();
        assert_eq!(
            shared[..],
            bytes("422c8e7a6227d7bca1350b3e2bb7279f7897b87bb6854b783c60e80311ae3079")
        );
    }

    #[test]
    fn digest_is_sha_256() {
        let abc = digest(&[b"a", b"bc"]);
        assert_eq!(abc[..4], [0xba, 0x78, 0x16, 0xbf]);
    }
}
