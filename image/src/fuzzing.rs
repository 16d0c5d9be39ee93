//! Entry points into the disk image parsers, for `fuzz/`. Not a stable interface.
//!
//! Each inspects its input and converts it to raw, as an import does. It returns the size of the disk if the conversion
//! finished. No runtime is needed.

use std::ops::Range;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::FutureExt;
use kodiak_service::Result;
use kodiak_service::nbd::Device;
use tokio::sync::mpsc;

use crate::convert::Disk;
use crate::inspect::{Format, inspect};

/// A conversion is abandoned after this many pieces of output. A valid header can describe terabytes.
const MOST_PIECES: usize = 256;
/// VHDX aligns its structures to this many bytes.
const VHDX_BLOCK: usize = 64 << 10;
/// Bytes of input for each such block.
const VHDX_INPUT: usize = 256;
/// Blocks of the largest VHDX file.
const VHDX_BLOCKS: usize = 64;

/// A qcow2 file.
pub fn qcow2(data: &[u8]) -> Option<u64> {
    convert(data.to_vec(), Format::Qcow2)
}

/// A VMDK file.
pub fn vmdk(data: &[u8]) -> Option<u64> {
    convert(data.to_vec(), Format::Vmdk)
}

/// A VHD file.
pub fn vhd(data: &[u8]) -> Option<u64> {
    convert(data.to_vec(), Format::Vhd)
}

/// A VDI file.
pub fn vdi(data: &[u8]) -> Option<u64> {
    convert(data.to_vec(), Format::Vdi)
}

/// A VHDX file without its padding: every 256 bytes of input begin a block of 64 KiB.
pub fn vhdx(data: &[u8]) -> Option<u64> {
    let mut file = vec![0; data.len().div_ceil(VHDX_INPUT).min(VHDX_BLOCKS) * VHDX_BLOCK];
    for (block, input) in file.chunks_mut(VHDX_BLOCK).zip(data.chunks(VHDX_INPUT)) {
        block[..input.len()].copy_from_slice(input);
    }
    convert(file, Format::Vhdx)
}

/// A file in memory. It panics on a read outside the file.
struct Memory(Bytes);

#[async_trait]
impl Device for Memory {
    fn size(&self) -> u64 {
        self.0.len() as u64
    }

    async fn read(&self, range: Range<u64>) -> Result<Vec<Bytes>> {
        let index = |at: u64| usize::try_from(at).unwrap_or(usize::MAX);
        Ok(vec![self.0.slice(index(range.start)..index(range.end))])
    }
}

fn convert(file: Vec<u8>, format: Format) -> Option<u64> {
    let file = Memory(file.into());
    let size = inspect(&file, format.word()).now_or_never()?.ok()?;
    let disk = Disk::open(&file, format).now_or_never()?.ok()?;
    assert_eq!(disk.size, size, "the conversion would bypass the limit on the inspected size");
    let (sender, mut pieces) = mpsc::channel(MOST_PIECES);
    // Only a full channel makes it wait.
    disk.write(&file, sender).now_or_never()?;
    let mut written = 0;
    while let Ok(piece) = pieces.try_recv() {
        written += piece.ok()?.len() as u64;
    }
    assert_eq!(written, size, "the raw image has another size than the disk");
    Some(size)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::panic::catch_unwind;

    use super::*;

    type Target = fn(&[u8]) -> Option<u64>;

    const TARGETS: [(&str, Target); 5] =
        [("qcow2", qcow2), ("vmdk", vmdk), ("vhd", vhd), ("vdi", vdi), ("vhdx", vhdx)];
    /// Mutations of each seed file.
    const ROUNDS: usize = 500;

    /// xorshift64.
    fn next(state: &mut u64) -> usize {
        *state ^= *state << 13;
        *state ^= *state >> 7;
        *state ^= *state << 17;
        (*state >> 32) as usize
    }

    /// Changes up to three fields. Seeds are mostly padding, so it aims near the bytes in `used`.
    fn mutate(seed: &[u8], used: &[usize], state: &mut u64) -> Vec<u8> {
        let mut data = seed.to_vec();
        for _ in 0..=next(state) % 3 {
            let at = (used[next(state) % used.len()] + next(state) % 16).saturating_sub(8);
            let value = [0, 1, 0x7f, 0x80, 0xff, next(state) as u8][next(state) % 6];
            let width = [1, 1, 4, 8][next(state) % 4];
            data.iter_mut().skip(at / width * width).take(width).for_each(|byte| *byte = value);
        }
        if next(state).is_multiple_of(8) {
            data.truncate(next(state) % seed.len());
        }
        data
    }

    #[test]
    fn the_fuzz_seeds_convert_and_their_mutations_do_not_panic() {
        for (name, target) in TARGETS {
            for file in fs::read_dir(format!("{}/../fuzz/seeds/{name}", env!("CARGO_MANIFEST_DIR"))).unwrap()
            {
                let path = file.unwrap().path();
                let seed = fs::read(&path).unwrap();
                assert!(target(&seed).is_some(), "{path:?} does not convert");
                let used: Vec<usize> = (1..seed.len()).filter(|at| seed[*at] != seed[at - 1]).collect();
                let (mut state, mut converted) = (0x9e37_79b9_7f4a_7c15, 0);
                for round in 0..ROUNDS {
                    let data = mutate(&seed, &used, &mut state);
                    let result = catch_unwind(|| target(&data));
                    assert!(result.is_ok(), "{path:?} panics in round {round}");
                    converted += usize::from(matches!(result, Ok(Some(_))));
                }
                assert!(0 < converted && converted < ROUNDS, "{path:?}: {converted} mutations convert");
            }
        }
    }

    #[test]
    fn a_vhd_that_declares_a_huge_table_is_read_in_parts() {
        let mut file = fs::read(concat!(env!("CARGO_MANIFEST_DIR"), "/../fuzz/seeds/vhd/dynamic")).unwrap();
        // The largest block count. Its table would take 16 GiB.
        file[512 + 28..512 + 32].fill(0xff);
        file[48..56].copy_from_slice(&(u64::from(u32::MAX) * 4096).to_be_bytes());
        let file = Memory(file.into());
        let disk = Disk::open(&file, Format::Vhd).now_or_never().unwrap().unwrap();
        let (sender, mut pieces) = mpsc::channel(1);
        assert!(disk.write(&file, sender).now_or_never().is_none());
        assert_eq!(pieces.try_recv().unwrap().unwrap(), [7; 4096][..]);
    }
}
