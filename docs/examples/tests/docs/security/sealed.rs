//! The recipe for encrypted payloads, with tests that need no database.
//!
//! Add `ring`, `base64` and `serde_json` to your dependencies, and copy everything above `test_key`.
//! Load the keys from your secret manager, and call `KEYS.set` in every process that sends or handles
//! these jobs. Each secret must be 32 random bytes, such as those from `openssl rand 32`.
//!
//! `Sealed` can wrap a field or a whole payload, as well as events, step results, signals, progress
//! and outputs. Keep its fixed error messages: a decoding error is stored with the job, and serde's
//! own message would put the plaintext back in the database.
//!
//! # Rotating keys
//!
//! Old and new processes overlap during a deploy, so replace key 1 with key 2 in three deploys:
//!
//! 1. Add the new key, so that `KEYS` is 1, 2.
//! 2. Once every process has it, encrypt with it: 2, 1.
//! 3. Once no stored value uses the old key, remove that key.
//!
//! Stored values aren't encrypted again, so keep an old key for as long as you keep its jobs and
//! events. That includes dead jobs, suspended workflows and any backup that you might restore.
//! Schedules store a payload too, so register them again after the second deploy.
//!
//! If a worker lacks a job's key, the attempt fails with `cannot decrypt`. Restore the key, and requeue
//! the job if it has died. A consumer's event fails too, so `skip_after` eventually skips it.
//!
//! Random nonces can collide, so rotate a key well before it has encrypted four billion values.
//!
//! # Sagas
//!
//! The nonce differs each time, and a worker refuses a saga whose compensation differs from the stored
//! one. So pass the compensation an id instead of a `Sealed` value, or only call `add_compensation`
//! if `will_replay` returns `false` for its name.
//!
//! # What `Sealed` doesn't do
//!
//! - It doesn't read unencrypted values. Jobs that were sent before you wrapped a field fail with
//!   `cannot decrypt`, so send the new type to a new queue. Jobs from SQL or `alkstore enqueue` must
//!   be encrypted by their sender.
//! - It doesn't hide a value's length, or bind the value to its job. Someone who can write to the
//!   tables can't alter a value, but can copy it into another job.

use std::sync::OnceLock;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use ring::rand::{SystemRandom, generate};
use serde::de::{DeserializeOwned, Error as _};
use serde::ser::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A value that is encrypted whenever it is serialized.
pub(super) struct Sealed<T>(pub(super) T);

impl<T: Serialize> Serialize for Sealed<T> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let json = serde_json::to_vec(&self.0).ok();
        let text = json.and_then(|json| seal(KEYS.get()?, json));
        to.serialize_str(&text.ok_or_else(|| S::Error::custom("cannot encrypt"))?)
    }
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for Sealed<T> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        // Replace serde's errors, because they can quote the plaintext.
        let text = String::deserialize(from).ok();
        let json = text.and_then(|text| open(KEYS.get()?, &text));
        let json = json.ok_or_else(|| D::Error::custom("cannot decrypt"))?;
        let value = serde_json::from_slice(&json).map(Sealed);
        value.map_err(|_| D::Error::custom("the decrypted value has another type"))
    }
}

/// Set this at startup. The first key encrypts, and any of them can decrypt.
static KEYS: OnceLock<Vec<Key>> = OnceLock::new();

struct Key {
    id: u32,
    secret: [u8; 32],
}

fn cipher(key: &Key) -> Option<LessSafeKey> {
    let key = UnboundKey::new(&CHACHA20_POLY1305, &key.secret).ok()?;
    Some(LessSafeKey::new(key))
}

/// Returns the key's id, a colon, and the nonce and ciphertext in Base64.
fn seal(keys: &[Key], mut data: Vec<u8>) -> Option<String> {
    let key = keys.first()?;
    let random: [u8; 12] = generate(&SystemRandom::new()).ok()?.expose();
    let nonce = Nonce::assume_unique_for_key(random);
    let cipher = cipher(key)?;
    let sealed = cipher.seal_in_place_append_tag(nonce, Aad::empty(), &mut data);
    sealed.ok()?;
    let text = BASE64_STANDARD.encode([&random[..], &data].concat());
    Some(format!("{}:{text}", key.id))
}

fn open(keys: &[Key], text: &str) -> Option<Vec<u8>> {
    let (id, text) = text.split_once(':')?;
    let key = keys.iter().find(|key| id.parse() == Ok(key.id))?;
    let mut bytes = BASE64_STANDARD.decode(text).ok()?;
    let (random, data) = bytes.split_first_chunk_mut()?;
    let nonce = Nonce::assume_unique_for_key(*random);
    let json = cipher(key)?.open_in_place(nonce, Aad::empty(), data).ok()?;
    Some(json.to_vec())
}

fn test_key(id: u8) -> Key {
    Key {
        id: id.into(),
        secret: [id; 32],
    }
}

/// Sets the keys of a service that is halfway through a rotation.
pub(super) fn set_test_keys() {
    KEYS.get_or_init(|| vec![test_key(2), test_key(1)]);
}

fn decode_error<T: DeserializeOwned>(json: &str) -> String {
    let error = serde_json::from_str::<T>(json).err();
    error.expect("decoding fails").to_string()
}

#[test]
fn neighbouring_releases_of_a_rotation_read_each_others_values() {
    let releases = [
        vec![test_key(1)],
        vec![test_key(1), test_key(2)],
        vec![test_key(2), test_key(1)],
        vec![test_key(2)],
    ];
    let reads = |reader: usize, writer: usize| {
        let text = seal(&releases[writer], b"ada".to_vec()).unwrap();
        open(&releases[reader], &text).is_some_and(|json| json == b"ada")
    };
    assert!(reads(0, 1) && reads(1, 0));
    assert!(reads(1, 2) && reads(2, 1));
    assert!(reads(2, 3) && reads(3, 2));
    assert!(!reads(0, 2), "the first deploy can't be skipped");
    assert!(!reads(3, 0), "the old key's values are lost with it");
}

#[test]
fn a_value_with_the_old_key_is_read_and_then_written_with_the_new_one() {
    set_test_keys();
    let old = seal(&[test_key(1)], b"\"ada\"".to_vec()).unwrap();
    let value: Sealed<String> = serde_json::from_value(old.into()).unwrap();
    assert_eq!(value.0, "ada");
    assert!(serde_json::to_string(&value).unwrap().starts_with("\"2:"));
}

#[test]
fn a_changed_or_truncated_value_is_rejected() {
    let keys = [test_key(1)];
    let text = seal(&keys, b"ada".to_vec()).unwrap();
    let bytes = BASE64_STANDARD.decode(&text[2..]).unwrap();
    let opens = |bytes: &[u8]| open(&keys, &format!("1:{}", BASE64_STANDARD.encode(bytes)));
    assert_eq!(opens(&bytes).unwrap(), b"ada");
    for index in 0..bytes.len() {
        let mut changed = bytes.clone();
        changed[index] ^= 1;
        assert_eq!(opens(&changed), None);
        assert_eq!(opens(&bytes[..index]), None);
    }
}

#[test]
fn decode_errors_dont_quote_the_plaintext() {
    set_test_keys();
    assert!(decode_error::<u64>("\"ada\"").contains("ada"));

    let sealed = serde_json::to_string(&Sealed("ada")).unwrap();
    assert_eq!(
        decode_error::<Sealed<u64>>(&sealed),
        "the decrypted value has another type"
    );
    for unencrypted in ["\"ada\"", "5550123"] {
        assert_eq!(decode_error::<Sealed<u64>>(unencrypted), "cannot decrypt");
    }
}
