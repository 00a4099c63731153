//! The faults. `fault` injects them, `evidence` proves and undoes them, and the other modules implement one kind each.

pub mod delay;
pub mod evidence;
pub mod fault;
pub mod memory;
pub mod rot;
pub mod small_disk;
pub mod wall_clock;
