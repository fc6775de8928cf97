//! Writing JSON that is safe to print. JSON only has DEL and characters outside ASCII inside strings, so
//! replacing them with `\u` escapes doesn't change its meaning.

use std::io::{self, Write};

use super::escape::is_visible;

const DEL: u8 = 0x7f;

/// A writer that adds escapes to JSON. serde_json only escapes the control characters below U+0020.
pub(crate) struct EscapedJson<W> {
    output: W,
    is_kept: fn(char, char) -> bool,
    /// The last character of the output.
    previous: char,
    /// The first bytes of a character, which may be split between two writes.
    partial: Vec<u8>,
}

impl<W> EscapedJson<W> {
    /// Escapes control and invisible characters, which a terminal would act on or hide.
    pub(crate) fn visible(output: W) -> Self {
        Self::new(output, is_visible)
    }

    /// Escapes everything outside ASCII. Windows PowerShell decodes a program's output with the console's code page
    /// before it writes it to a file, which silently garbles UTF-8. ASCII is the same in those code pages.
    pub(crate) fn ascii(output: W) -> Self {
        Self::new(output, |_, _| false)
    }

    fn new(output: W, is_kept: fn(char, char) -> bool) -> Self {
        Self {
            output,
            is_kept,
            previous: ' ',
            partial: Vec::new(),
        }
    }
}

impl<W: Write> Write for EscapedJson<W> {
    fn write(&mut self, json: &[u8]) -> io::Result<usize> {
        let mut escaped = Vec::with_capacity(json.len());
        for &byte in json {
            if byte < DEL {
                escaped.push(byte);
                self.previous = char::from(byte);
                continue;
            }
            self.partial.push(byte);
            let Ok(Ok(letter)) = str::from_utf8(&self.partial).map(str::parse::<char>) else {
                continue;
            };
            if (self.is_kept)(self.previous, letter) {
                escaped.extend(&self.partial);
                self.previous = letter;
            } else {
                for unit in letter.encode_utf16(&mut [0; 2]) {
                    write!(escaped, "\\u{unit:04x}")?;
                }
                self.previous = '0'; // An escape ends in ASCII.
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
