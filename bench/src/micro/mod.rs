//! `kodiak-bench micro`.

mod erasure;
mod list;
mod remote;
mod repair;
mod ring;
mod spinning;
mod volume;

use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::{Args, Subcommand};
use serde::Serialize;

use crate::facts::Machine;

/// Which part.
#[derive(Subcommand, Clone, Debug)]
pub enum MicroCommand {
    /// Lookups and rebalances of a large ring
    Ring(ring::RingArgs),
    /// Durable 4 KiB writes on a storage node, compared with one file per object
    Volume(volume::VolumeArgs),
    /// Container listings
    List(list::ListArgs),
    /// CPU time of durable 4 KiB writes over the node protocol
    Remote(remote::RemoteArgs),
    /// Comparison of unchanged replicas, and backfill of a wiped device
    Repair(repair::RepairArgs),
    /// Erasure encoding and reconstruction
    Erasure(erasure::ErasureArgs),
    /// Cold reads, audit and rebuild of 4+2 on simulated spinning disks
    Spinning(spinning::SpinningArgs),
    /// The SSD class beside saturated, simulated spinning disks
    Mixed(spinning::mixed::MixedArgs),
    /// A bucket's move between two policies on simulated spinning disks
    Move(spinning::moves::MoveArgs),
}

/// What all take.
#[derive(Args, Clone, Debug)]
pub struct MicroArgs {
    /// Write the results to this file as JSON
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
}

/// What all that write to a disk take.
#[derive(Args, Clone, Debug)]
pub struct FolderArgs {
    /// Directory on the disk to measure; benchmark data is deleted afterwards
    #[arg(long, default_value = ".")]
    pub folder: PathBuf,
    #[command(flatten)]
    pub common: MicroArgs,
}

/// Runs the command.
pub fn main(command: MicroCommand) -> anyhow::Result<()> {
    println!("{}\n", Machine::here().show());
    match command {
        MicroCommand::Ring(args) => ring::main(&args),
        MicroCommand::Volume(args) => volume::main(&args),
        MicroCommand::List(args) => list::main(&args),
        MicroCommand::Remote(args) => remote::main(&args),
        MicroCommand::Repair(args) => repair::main(&args),
        MicroCommand::Erasure(args) => erasure::main(&args),
        MicroCommand::Spinning(args) => spinning::main(&args),
        MicroCommand::Mixed(args) => spinning::mixed::main(&args),
        MicroCommand::Move(args) => spinning::moves::main(&args),
    }
}

#[derive(Serialize)]
struct Figures<'a, T> {
    machine: Machine,
    benchmark: &'a str,
    figures: &'a T,
}

fn write_json<T: Serialize>(path: Option<&Path>, benchmark: &str, figures: &T) -> anyhow::Result<()> {
    let Some(path) = path else { return Ok(()) };
    let text = serde_json::to_vec_pretty(&Figures { machine: Machine::here(), benchmark, figures })?;
    std::fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
}
