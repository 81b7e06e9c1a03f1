//! User interface code that commands share: flags, completion, prompts and table cells.

pub(crate) mod cells;
pub(crate) mod completion;
pub(crate) mod confirmation;
pub(crate) mod reading;
pub(crate) mod signals;
