//! Parses address ranges in policy rules.

use landbridge_kvstore_schema::{ObjectName, PeerReference, PolicyPeer};
use serde::Deserialize;

use super::{LabelSelector, RulePeer, read_selector};
use crate::model::fields::addresses;
use crate::model::{FieldError, FieldPath};

#[derive(Debug, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct CidrRule {
    cidr: Option<String>,
    cidr_group_ref: Option<String>,
    cidr_group_selector: Option<LabelSelector>,
    except: Option<Vec<String>>,
}

impl CidrRule {
    pub(super) fn read(&self, path: &FieldPath) -> Result<RulePeer, FieldError> {
        let except = self.except.as_deref().unwrap_or_default();
        let exceptions = || {
            except
                .iter()
                .enumerate()
                .map(|(index, text)| addresses(&path.field("except").index(index), text))
                .collect::<Result<_, _>>()
        };

        let reference = match (&self.cidr, &self.cidr_group_ref, &self.cidr_group_selector) {
            (Some(cidr), None, None) => {
                return address_range(path, cidr, except, false).map(RulePeer::Peer);
            }
            (None, Some(name), None) => {
                let name = ObjectName::new(name)
                    .map_err(|error| path.field("cidrGroupRef").error(error.to_string()))?;
                PeerReference::CidrGroup(name, exceptions()?)
            }
            (None, None, Some(selector)) => PeerReference::CidrGroups(
                read_selector(&path.field("cidrGroupSelector"), selector)?,
                exceptions()?,
            ),
            _ => return Err(path.error("use one of cidr, cidrGroupRef and cidrGroupSelector")),
        };
        Ok(RulePeer::Reference(reference))
    }
}

/// Parses a CIDR and its exceptions, which must lie within the CIDR. If `mesh` is set, the CIDR also
/// matches pods and nodes.
pub(in crate::model) fn address_range(
    path: &FieldPath,
    cidr: &str,
    except: &[String],
    mesh: bool,
) -> Result<PolicyPeer, FieldError> {
    let range = addresses(&path.field("cidr"), cidr)?;
    let except = except.iter().enumerate().map(|(index, text)| {
        let path = path.field("except").index(index);
        let exception = addresses(&path, text)?;
        if range.contains(exception.network()) && exception.len() >= range.len() {
            Ok(exception)
        } else {
            Err(path.error(format!("{exception} is not in {range}")))
        }
    });

    Ok(PolicyPeer::Addresses {
        range,
        except: except.collect::<Result<_, _>>()?,
        mesh,
    })
}
