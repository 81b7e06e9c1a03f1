//! Parses address ranges in policy rules.

use landbridge_kvstore_schema::PolicyPeer;
use serde::Deserialize;

use crate::objects::fields::addresses;
use crate::objects::{FieldError, FieldPath};

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct CidrRule {
    cidr: String,
    except: Option<Vec<String>>,
}

impl CidrRule {
    pub(super) fn read(&self, path: &FieldPath) -> Result<PolicyPeer, FieldError> {
        address_range(path, &self.cidr, self.except.as_deref().unwrap_or_default(), false)
    }
}

/// Parses a range with exceptions, which must be in the range. With `mesh`, it includes pods and nodes.
pub(in crate::objects) fn address_range(
    path: &FieldPath,
    cidr: &str,
    except: &[String],
    mesh: bool,
) -> Result<PolicyPeer, FieldError> {
    let range = addresses(&path.field("cidr"), cidr)?;
    let except = except.iter().enumerate().map(|(at, text)| {
        let path = path.field("except").index(at);
        let exception = addresses(&path, text)?;
        if range.contains(exception.network()) && exception.len() >= range.len() {
            Ok(exception)
        } else {
            Err(path.error(format!("{exception} is not in {range}")))
        }
    });
    Ok(PolicyPeer::Addresses { range, except: except.collect::<Result<_, _>>()?, mesh })
}
