//! What commands share towards the user: flags, completion, questions, and cells of tables.

pub(crate) mod cells;
pub(crate) mod completion;
pub(crate) mod confirmation;
pub(crate) mod reading;
pub(crate) mod signals;
