//! The name of the Postgres schema that holds a store's tables.

use alkstore::{Error, Result};

use crate::sql::{self, MAX_NAME};

pub(crate) const DEFAULT_NAME: &str = "alkstore";

/// A validated schema name.
#[derive(Debug, Clone)]
pub(crate) struct Schema {
    pub(crate) name: String,
}

impl Schema {
    pub(crate) fn new(name: &str) -> Result<Self> {
        let reason = if name.is_empty() {
            "it must not be empty"
        } else if name.len() > MAX_NAME {
            "it must have at most 63 bytes"
        } else if name.contains('\0') {
            "it must not contain a NUL character"
        } else {
            return Ok(Self {
                name: name.to_owned(),
            });
        };
        Err(Error::InvalidArgument {
            argument: "schema",
            value: name.to_owned(),
            reason: reason.into(),
        })
    }

    /// Returns the quoted name.
    pub(crate) fn quoted(&self) -> String {
        sql::identifier(&self.name)
    }

    /// Returns a hash of the name, which must stay the same across releases.
    pub(crate) fn hash(&self) -> u64 {
        alkstore::engine::stable_hash(&self.name)
    }

    /// Returns the key of the schema's advisory lock.
    pub(crate) fn lock_key(&self) -> i64 {
        i64::from_ne_bytes(self.hash().to_ne_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_quoted_and_bounded() {
        let odd = Schema::new("My \"odd\" schema").expect("the name is valid");
        assert_eq!(odd.quoted(), "\"My \"\"odd\"\" schema\"");
        assert!(Schema::new(&"é".repeat(31)).is_ok());
        for invalid in ["", "a\0b", &"é".repeat(32)] {
            let error = Schema::new(invalid).expect_err("the name is invalid");
            assert!(matches!(
                error,
                Error::InvalidArgument {
                    argument: "schema",
                    ..
                }
            ));
        }
    }

    #[test]
    fn schemas_have_different_hashes() {
        let hash = |name| Schema::new(name).expect("the name is valid").hash();
        assert_eq!(hash("alkstore"), 0x91f7_c614_93b8_c34a);
        assert_ne!(hash("alkstore"), hash("alkstorf"));
    }
}
