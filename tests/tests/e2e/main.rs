//! End-to-end tests of the real program. One binary, so that it is linked once.

mod bad_input;
mod cluster;
mod commands;
mod crash;
mod damage;
mod descriptors;
mod devices;
mod full_disk;
mod growth;
mod histories;
mod index_power;
mod linearizable;
mod manifest;
mod node_layers;
mod policies;
mod queue;
mod reaper;
mod shards;
mod slow_clients;
mod tokens;
mod versions;
