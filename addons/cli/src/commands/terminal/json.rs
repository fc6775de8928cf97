//! Writing JSON that is safe to print. JSON only has characters outside ASCII inside strings, so
//! replacing them with `\u` escapes doesn't change its meaning.

use std::io::{self, Write};

use super::escape::is_visible;

/// Escapes some of the characters outside ASCII. serde_json leaves them all as they are.
pub(crate) struct EscapedJson<W> {
    output: W,
    is_kept: fn(char) -> bool,
    /// The first bytes of a character, which may be split between two writes.
    partial: Vec<u8>,
}

impl<W> EscapedJson<W> {
    /// Escapes control and invisible characters, which a terminal would act on or hide.
    pub(crate) fn visible(output: W) -> Self {
        Self::new(output, is_visible)
    }

    /// Escapes all of them. Windows PowerShell decodes a program's output with the console's code page before it
    /// writes it to a file, which silently garbles UTF-8. ASCII is the same in those code pages.
    pub(crate) fn ascii(output: W) -> Self {
        Self::new(output, |_| false)
    }

    fn new(output: W, is_kept: fn(char) -> bool) -> Self {
        Self {
            output,
            is_kept,
            partial: Vec::new(),
        }
    }
}

impl<W: Write> Write for EscapedJson<W> {
    fn write(&mut self, json: &[u8]) -> io::Result<usize> {
        let mut escaped = Vec::with_capacity(json.len());
        for &byte in json {
            if byte.is_ascii() {
                escaped.push(byte);
                continue;
            }
            self.partial.push(byte);
            let Ok(character) = str::from_utf8(&self.partial) else {
                continue;
            };
            if character.chars().all(self.is_kept) {
                escaped.extend(&self.partial);
            } else {
                for unit in character.encode_utf16() {
                    write!(escaped, "\\u{unit:04x}")?;
                }
            }
            self.partial.clear();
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
            let mut writer = EscapedJson::ascii(Vec::new());
            for chunk in json.as_bytes().chunks(size) {
                writer.write_all(chunk).expect("it is written");
            }
            assert_eq!(writer.output, br#""Zo\u00eb \\\u65e5\ud83d\ude00""#);
        }
    }
}
