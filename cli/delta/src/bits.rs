//! Bit strings in deflate's order: the least significant bit first.

/// Reads eight bytes at offset `at` as a little-endian integer. Bytes beyond the end of the slice are read as zeros.
#[inline]
pub(crate) fn word(bytes: &[u8], at: usize) -> u64 {
    let rest = bytes.get(at..).unwrap_or_default();
    match rest.first_chunk() {
        Some(word) => u64::from_le_bytes(*word),
        None => rest
            .iter()
            .rev()
            .fold(0, |word, byte| word << 8 | u64::from(*byte)),
    }
}

/// Reads bits from a byte slice. Reading past the end yields zeros, so the caller must check the bit position `at`
/// afterwards to detect truncation.
#[derive(Clone, Copy)]
pub(crate) struct BitReader<'a> {
    pub(crate) bytes: &'a [u8],
    pub(crate) at: usize,
}

impl BitReader<'_> {
    /// Returns at least the next 57 bits, without consuming them.
    #[inline]
    pub(crate) fn peek(&self) -> u64 {
        word(self.bytes, self.at / 8) >> (self.at % 8)
    }

    #[inline]
    pub(crate) fn take(&mut self, count: usize) -> usize {
        let value = self.peek() & ((1 << count) - 1);
        self.at += count;
        value as usize
    }

    pub(crate) fn copy(mut self, count: usize, to: &mut BitWriter) {
        for done in (0..count).step_by(16) {
            let step = (count - done).min(16);
            to.put(self.take(step), step);
        }
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct BitString {
    pub(crate) bytes: Vec<u8>,
    pub(crate) length: usize,
}

impl BitString {
    pub(crate) fn reader(&self) -> BitReader<'_> {
        BitReader {
            bytes: &self.bytes,
            at: 0,
        }
    }
}

#[derive(Default)]
pub(crate) struct BitWriter {
    bytes: Vec<u8>,
    pending: u64,
    count: usize,
}

impl BitWriter {
    /// Appends `value` as `count` bits. `count` must be at most 32.
    #[inline]
    pub(crate) fn put(&mut self, value: usize, count: usize) {
        self.pending |= (value as u64) << self.count;
        self.count += count;
        if self.count >= 32 {
            self.bytes
                .extend_from_slice(&(self.pending as u32).to_le_bytes());
            self.pending >>= 32;
            self.count -= 32;
        }
    }

    /// Pads the output with zero bits to a byte boundary, then appends `bytes`.
    pub(crate) fn put_bytes(&mut self, bytes: &[u8]) {
        self.bytes
            .extend_from_slice(&self.pending.to_le_bytes()[..self.count.div_ceil(8)]);
        (self.pending, self.count) = (0, 0);
        self.bytes.extend_from_slice(bytes);
    }

    pub(crate) fn finish(mut self) -> BitString {
        let length = self.bytes.len() * 8 + self.count;
        self.put_bytes(&[]);
        BitString {
            bytes: self.bytes,
            length,
        }
    }
}
