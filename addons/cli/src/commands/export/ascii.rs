//! Writing JSON that survives a change of encoding.
//!
//! Windows PowerShell decodes a program's output with the console's code page before it writes it
//! to a file, which silently garbles UTF-8. ASCII is the same in those code pages.

use std::io::{self, Write};

/// Replaces each character that isn't ASCII with `\u` escapes. JSON only has such characters inside
/// strings, so its meaning doesn't change.
pub(super) struct AsciiJson<W> {
    output: W,
    /// The first bytes of a character, which may be split between two writes.
    partial: Vec<u8>,
}

impl<W> AsciiJson<W> {
    pub(super) fn new(output: W) -> Self {
        let partial = Vec::new();
        Self { output, partial }
    }
}

impl<W: Write> Write for AsciiJson<W> {
    fn write(&mut self, json: &[u8]) -> io::Result<usize> {
        let mut escaped = Vec::with_capacity(json.len());
        for &byte in json {
            if byte.is_ascii() {
                escaped.push(byte);
                continue;
            }
            self.partial.push(byte);
            if let Ok(character) = str::from_utf8(&self.partial) {
                for unit in character.encode_utf16() {
                    write!(escaped, "\\u{unit:04x}")?;
                }
                self.partial.clear();
            }
        }
        self.output.write_all(&escaped)?;
        Ok(json.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.output.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn characters_are_escaped_wherever_the_writes_end() {
        let json = r#""Zoë \\日😀""#;
        for size in 1..=json.len() {
            let mut writer = AsciiJson::new(Vec::new());
            for chunk in json.as_bytes().chunks(size) {
                writer.write_all(chunk).expect("it is written");
            }
            assert_eq!(writer.output, br#""Zo\u00eb \\\u65e5\ud83d\ude00""#);
        }
    }
}
