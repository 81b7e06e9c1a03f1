//! Filters in the Common Expression Language (CEL), such as `_flow.verdict == Verdict.DROPPED`.
//!
//! ```text
//! text ─► syntax tree ─► check ─► tree with one variable for each field of the flow ─► interpreter
//! ```
//!
//! The interpreter has no types and no limits, so [`check`] adds both.

mod check;

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

use cel::parser::PrattParser;
use cel::{Context, Env, IdedExpr, Value};
use landbridge_api::hubble::{DESCRIPTORS, flow};
use prost_reflect::{
    self as proto, DescriptorPool, DynamicMessage, MessageDescriptor, ReflectMessage,
};

use self::check::{BOOL_VALUE, Field, MAX_DEPTH};
use super::InvalidFilter;

/// In bytes.
const MAX_LEN: usize = 1024;

static FLOW: LazyLock<MessageDescriptor> = LazyLock::new(|| {
    let pool = DescriptorPool::decode(DESCRIPTORS).expect("the build has compiled the definitions");
    pool.get_message_by_name("flow.Flow")
        .expect("flow.proto defines it")
});
static FUNCTIONS: LazyLock<Arc<Env>> = LazyLock::new(|| Arc::new(Env::stdlib()));

/// A condition for Hubble's message of a flow.
pub(super) struct Expression {
    tree: IdedExpr,
    fields: Vec<Field>,
}

impl Expression {
    /// # Errors
    /// [`InvalidFilter::Value`] if the syntax, a name or a type is wrong, or the expression is too expensive.
    pub(super) fn parse(text: &str) -> Result<Self, InvalidFilter> {
        let invalid = |reason: String| {
            let begin: String = text.chars().take(100).collect();
            InvalidFilter::value("CEL expression", &begin, reason)
        };
        if text.len() > MAX_LEN {
            return Err(invalid(format!("use at most {MAX_LEN} bytes")));
        }
        let mut tree = PrattParser::new()
            .max_recursion_depth(MAX_DEPTH)
            .parse(text)
            .map_err(|errors| {
                let first = errors.errors.first();
                invalid(
                    first
                        .map(|error| format!("column {}: {}", error.pos.1, error.msg))
                        .unwrap_or_default(),
                )
            })?;
        let fields = check::check(&mut tree, &FLOW).map_err(invalid)?;
        Ok(Self { tree, fields })
    }

    /// As in Cilium, an error such as an index behind the end of a list is no match.
    fn matches(&self, flow: &DynamicMessage) -> bool {
        let mut context = Context::with_env(Arc::clone(&FUNCTIONS));
        for field in &self.fields {
            context
                .add_variable_from_value(&field.variable, read(flow, &field.path, field.is_test));
        }
        context.resolve(&self.tree) == Ok(Value::Bool(true))
    }
}

pub(super) fn any_matches(expressions: &[Expression], flow: &flow::Flow) -> bool {
    let mut message = DynamicMessage::new(FLOW.clone());
    message.transcode_from(flow).is_ok()
        && expressions
            .iter()
            .any(|expression| expression.matches(&message))
}

/// Returns the value of a field, or for a test whether it is set. The fields of a missing message have their defaults.
fn read(message: &DynamicMessage, path: &[proto::FieldDescriptor], is_test: bool) -> Value {
    let Some((field, rest)) = path.split_first() else {
        return Value::Null;
    };
    let value = message.get_field(field);
    match value.as_message() {
        Some(inner) if !rest.is_empty() => read(inner, rest, is_test),
        _ if is_test => message.has_field(field).into(),
        Some(inner) if inner.descriptor().full_name() == BOOL_VALUE => {
            let wrapped = inner
                .get_field_by_number(1)
                .and_then(|value| value.as_bool());
            wrapped
                .filter(|_| message.has_field(field))
                .map_or(Value::Null, Value::Bool)
        }
        _ => convert(&value),
    }
}

fn convert(value: &proto::Value) -> Value {
    match value {
        proto::Value::Bool(value) => Value::Bool(*value),
        proto::Value::I32(number) | proto::Value::EnumNumber(number) => {
            Value::Int((*number).into())
        }
        proto::Value::I64(number) => Value::Int(*number),
        proto::Value::U32(number) => Value::UInt((*number).into()),
        proto::Value::U64(number) => Value::UInt(*number),
        proto::Value::String(text) => text.as_str().into(),
        proto::Value::List(items) => items.iter().map(convert).collect::<Vec<_>>().into(),
        proto::Value::Message(message) => {
            let descriptor = message.descriptor();
            let entry = |field: proto::FieldDescriptor| {
                (field.name().to_owned(), convert(&message.get_field(&field)))
            };
            descriptor
                .fields()
                .map(entry)
                .collect::<HashMap<_, _>>()
                .into()
        }
        // Flows have no fields of other types.
        _ => Value::Null,
    }
}

#[cfg(test)]
mod tests;
