//! An adaptive binary arithmetic coder. Encoding and decoding use the same methods: the encoder writes the value passed
//! in, while the decoder ignores that argument and returns the decoded value.
//!
//! Any change in behaviour here changes the patch format.

/// The adaptive probability estimate for a bit in one coding context. It adapts quickly at first, and more slowly as
/// more bits are seen.
#[derive(Clone, Copy, Default)]
pub(crate) struct Odds {
    /// The probability that the bit is 1, minus one half, in units of 2^-24.
    bias: i32,
    seen: u32,
}

/// The probability estimates for an integer in Elias gamma code. They cover the unary length prefix and the first two
/// bits after it.
#[derive(Clone, Copy, Default)]
pub(crate) struct Magnitude([[Odds; 4]; 25]);

pub(crate) struct Coder<const ENCODES: bool> {
    bytes: Vec<u8>,
    low: u32,
    high: u32,
    /// The last four bytes that the decoder has read. `read` is the offset of the next byte.
    value: u32,
    read: usize,
}

impl<const ENCODES: bool> Coder<ENCODES> {
    /// Creates a coder. `bytes` is the input when decoding, and must be empty when encoding.
    pub(crate) fn new(bytes: Vec<u8>) -> Self {
        let value = bytes.first_chunk().copied().map_or(0, u32::from_be_bytes);
        Coder {
            bytes,
            low: 0,
            high: u32::MAX,
            value,
            read: 4,
        }
    }

    pub(crate) fn finish(mut self) -> Vec<u8> {
        self.bytes.extend(self.low.to_be_bytes());
        self.bytes
    }

    pub(crate) fn is_overrun(&self) -> bool {
        self.read > self.bytes.len()
    }

    /// Encodes or decodes one bit. `probability` is the probability that the bit is 1, in units of 2^-16.
    #[inline(always)]
    fn code(&mut self, bit: bool, probability: u32) -> bool {
        let middle =
            self.low + ((u64::from(self.high - self.low) * u64::from(probability)) >> 16) as u32;
        let bit = if ENCODES { bit } else { self.value <= middle };
        if bit {
            self.high = middle;
        } else {
            self.low = middle + 1;
        }
        while (self.low ^ self.high) >> 24 == 0 {
            if ENCODES {
                self.bytes.push((self.low >> 24) as u8);
            } else {
                self.value =
                    self.value << 8 | u32::from(self.bytes.get(self.read).copied().unwrap_or(0));
                self.read += 1;
            }
            (self.low, self.high) = (self.low << 8, self.high << 8 | 0xff);
        }
        bit
    }

    #[inline(always)]
    pub(crate) fn bit(&mut self, odds: &mut Odds, bit: bool) -> bool {
        const HALF: i32 = 1 << 23;
        let bit = self.code(bit, ((odds.bias + HALF) >> 8).clamp(2, 65_534) as u32);
        odds.seen = (odds.seen + 1).min(128);
        odds.bias += (if bit { HALF } else { -HALF } - odds.bias) >> (odds.seen.ilog2() + 1);
        bit
    }

    pub(crate) fn raw(&mut self, value: usize, count: usize) -> usize {
        (0..count).fold(0, |result, at| {
            result | usize::from(self.code(value >> at & 1 == 1, 1 << 15)) << at
        })
    }

    /// Encodes or decodes an integer below 2^24.
    pub(crate) fn number(&mut self, Magnitude(contexts): &mut Magnitude, value: usize) -> usize {
        let (value, mut width) = (value + 1, 0);
        while width < 24 && self.bit(&mut contexts[width][0], value >> width > 1) {
            width += 1;
        }
        let mut result = 1;
        for at in (0..width).rev() {
            let bit = value >> at & 1 == 1;
            let bit = match contexts[width].get_mut(result) {
                Some(odds) => self.bit(odds, bit),
                None => self.code(bit, 1 << 15),
            };
            result = result << 1 | usize::from(bit);
        }
        result - 1
    }
}
