//! Eight MD5 streams in AVX2 registers. The CPU is tested at run time.

use std::arch::x86_64::{
    __m256i, _mm256_add_epi32 as add, _mm256_and_si256 as and, _mm256_andnot_si256 as and_not,
    _mm256_extract_epi32, _mm256_or_si256 as or, _mm256_permute2x128_si256, _mm256_set1_epi32,
    _mm256_setr_epi32, _mm256_setr_epi64x, _mm256_slli_epi32, _mm256_srli_epi32, _mm256_unpackhi_epi32,
    _mm256_unpackhi_epi64, _mm256_unpacklo_epi32, _mm256_unpacklo_epi64, _mm256_xor_si256 as xor,
};
use std::hint::black_box;

use md5_simd::K;

use super::lanes::{LANES, State, WORDS};

/// Advances each state over its 64-byte blocks. Returns false, and does nothing, if the CPU lacks AVX2.
#[expect(unsafe_code, reason = "calls a function that needs a CPU feature")]
pub(super) fn try_compress(states: &mut [State; LANES], data: [&[u8]; LANES]) -> bool {
    let supported = is_x86_feature_detected!("avx2");
    if supported {
        // SAFETY: the CPU supports AVX2.
        unsafe { compress(states, data) };
    }
    supported
}

#[target_feature(enable = "avx2")]
fn compress(states: &mut [State; LANES], data: [&[u8]; LANES]) {
    let mut sums = [_mm256_set1_epi32(0); 4];
    for (word, sum) in sums.iter_mut().enumerate() {
        let [a, b, c, d, e, f, g, h] = states.map(|state| state[word].cast_signed());
        *sum = _mm256_setr_epi32(a, b, c, d, e, f, g, h);
    }
    let halves = data.map(|data| data.as_chunks::<32>().0);
    let blocks = halves.iter().map(|halves| halves.len() / 2).min().unwrap_or(0);
    for block in 0..blocks {
        let words = [transpose(&halves, 2 * block), transpose(&halves, 2 * block + 1)];
        let changes = steps(sums, words.as_flattened());
        for (sum, change) in sums.iter_mut().zip(changes) {
            *sum = add(*sum, change);
        }
    }
    for (word, sum) in sums.into_iter().enumerate() {
        macro_rules! store {
            ($($lane:literal)*) => { $(states[$lane][word] = _mm256_extract_epi32::<$lane>(sum).cast_unsigned();)* };
        }
        store!(0 1 2 3 4 5 6 7);
    }
}

/// Turns eight words of each stream into one vector per word.
#[inline]
#[target_feature(enable = "avx2")]
fn transpose(streams: &[&[[u8; 32]]; LANES], index: usize) -> [__m256i; 8] {
    let load = |lane: usize| {
        let quad = |at: usize| i64::from_le_bytes(streams[lane][index].as_chunks().0[at]);
        _mm256_setr_epi64x(quad(0), quad(1), quad(2), quad(3))
    };
    let interleave = |lane: usize| {
        let (a, b, c, d) = (load(lane), load(lane + 1), load(lane + 2), load(lane + 3));
        let low = (_mm256_unpacklo_epi32(a, b), _mm256_unpacklo_epi32(c, d));
        let high = (_mm256_unpackhi_epi32(a, b), _mm256_unpackhi_epi32(c, d));
        [
            _mm256_unpacklo_epi64(low.0, low.1),
            _mm256_unpackhi_epi64(low.0, low.1),
            _mm256_unpacklo_epi64(high.0, high.1),
            _mm256_unpackhi_epi64(high.0, high.1),
        ]
    };
    let (first, last) = (interleave(0), interleave(4));
    let low = |word: usize| _mm256_permute2x128_si256::<0x20>(first[word], last[word]);
    let high = |word: usize| _mm256_permute2x128_si256::<0x31>(first[word], last[word]);
    [low(0), low(1), low(2), low(3), high(0), high(1), high(2), high(3)]
}

/// The 64 steps of RFC 1321, section 3.4. Each step waits for `b`, so everything else is added before it.
#[inline]
#[target_feature(enable = "avx2")]
fn steps([mut a, mut b, mut c, mut d]: [__m256i; 4], words: &[__m256i]) -> [__m256i; 4] {
    // `black_box` keeps the compiler from reordering operations into a longer dependency chain.
    let ones = _mm256_set1_epi32(black_box(-1));
    macro_rules! step {
        ($step:expr, $shift:literal, $mix:expr) => {
            let input = add(words[const { WORDS[$step] }], _mm256_set1_epi32(K[$step].cast_signed()));
            let sum = $mix(black_box(add(a, input)), b, c, d);
            let rotated = or(_mm256_slli_epi32::<$shift>(sum), _mm256_srli_epi32::<{ 32 - $shift }>(sum));
            (a, d, c, b) = (d, c, b, add(b, rotated));
        };
    }
    macro_rules! round {
        ($first:literal, $shifts:tt, $mix:expr) => {
            round!(@four $first, $shifts, $mix);
            round!(@four $first + 4, $shifts, $mix);
            round!(@four $first + 8, $shifts, $mix);
            round!(@four $first + 12, $shifts, $mix);
        };
        (@four $step:expr, [$s0:literal, $s1:literal, $s2:literal, $s3:literal], $mix:expr) => {
            step!($step, $s0, $mix);
            step!($step + 1, $s1, $mix);
            step!($step + 2, $s2, $mix);
            step!($step + 3, $s3, $mix);
        };
    }
    round!(0, [7, 12, 17, 22], |sum, b, c, d| add(sum, xor(d, and(b, xor(c, d)))));
    round!(16, [5, 9, 14, 20], |sum, b, c, d| add(add(sum, and_not(d, c)), and(d, b)));
    round!(32, [4, 11, 16, 23], |sum, b, c, d| add(sum, xor(b, xor(c, d))));
    round!(48, [6, 10, 15, 21], |sum, b, c, d| add(sum, xor(c, or(b, xor(d, ones)))));
    [a, b, c, d]
}
