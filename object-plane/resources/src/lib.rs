//! Shares the memory and the CPU of one process.
//!
//! [`budget`] scales memory budgets to the process's limit. [`fair`] has the queues, semaphores and CPU scheduler that
//! give each client its turn. `kodiak-storage-api` re-exports both modules.

pub mod budget;
pub mod fair;
