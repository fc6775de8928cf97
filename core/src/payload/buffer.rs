//! A buffer that does not grow beyond a limit.

use std::io;

/// Encoded payloads. The limit is checked only when the buffer grows, so other writes cost the same
/// as those of a `Vec`.
pub(super) struct Buffer {
    pub(super) bytes: Vec<u8>,
    /// Exclusive limit on `bytes.len()`. A rejected write sets this to 0, so that
    /// `has_reached_limit` reports it.
    end: usize,
}

impl Buffer {
    #[inline]
    pub(super) fn with_capacity(capacity: usize) -> Self {
        Self {
            bytes: Vec::with_capacity(capacity),
            end: 0,
        }
    }

    /// Requires the next payload to be smaller than `limit` bytes.
    #[inline]
    pub(super) fn limit_next(&mut self, limit: usize) {
        self.end = self.bytes.len().saturating_add(limit);
    }

    #[inline]
    pub(super) fn has_reached_limit(&self) -> bool {
        self.bytes.len() >= self.end
    }

    #[cold]
    fn grow_with(&mut self, bytes: &[u8]) -> io::Result<()> {
        let length = self.bytes.len();
        if length + bytes.len() >= self.end {
            self.end = 0;
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        // Cap the growth, because doubling a large buffer could allocate far more than the limit.
        let step = length.min(64 << 20).max(bytes.len());
        self.bytes.try_reserve_exact(step)?;
        self.bytes.extend_from_slice(bytes);
        Ok(())
    }
}

impl io::Write for Buffer {
    #[inline]
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_all(bytes).map(|()| bytes.len())
    }

    #[inline]
    fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        if bytes.len() > self.bytes.capacity() - self.bytes.len() {
            return self.grow_with(bytes);
        }
        self.bytes.extend_from_slice(bytes);
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
