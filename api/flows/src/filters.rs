//! Parses the command-line flags that filter flows. They have the same names as in `hubble observe`.
//!
//! Flags such as `--pod` match the source or the destination. They need one `FlowFilter` message
//! per side, and both messages carry all other conditions. `--not` negates the next filter, so the
//! order of flags matters.

mod flags;
mod namespaces;

use std::fmt::Display;

use clap::error::ErrorKind;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, Error, FromArgMatches};
use landbridge_api::hubble::flow::FlowFilter;
use prost::Message;

use self::flags::{Condition, FlagSide, Outcome, flags};
use self::namespaces::Namespaces;

const HEADING: &str = "Filters";
const NOT: &str = "not";

/// The flow filters that were given on the command line.
#[derive(Clone, Debug, Default)]
pub struct Filters {
    shown: Sides,
    /// The negated filters. A flow that matches any of them is not shown.
    hidden: Vec<Sides>,
}

/// A flow filter. It needs two `FlowFilter` messages if a flag such as `--pod` has to match either
/// the source or the destination.
#[derive(Clone, Debug, Default)]
struct Sides {
    primary: FlowFilter,
    /// The second `FlowFilter` message, which applies flags such as `--pod` to the destination of a
    /// flow, while the first message applies them to the source.
    mirrored: Option<FlowFilter>,
    /// The namespaces to match at a flow's source, at its destination or at either, indexed by
    /// [`FlagSide`].
    namespaces: [Namespaces; 3],
}

/// One occurrence of a flow filter flag, or of `--not`, on the command line.
enum FilterArgument<'a> {
    Not,
    Filter {
        condition: &'a Condition,
        side: FlagSide,
        name: &'a str,
        value: String,
    },
}

impl Filters {
    /// Returns the protobuf-encoded filters that select which flows the server sends.
    pub fn allow_list(&self) -> Vec<Vec<u8>> {
        self.shown
            .encode()
            .filter(|filter| !filter.is_empty())
            .collect()
    }

    /// Returns the protobuf-encoded filters for the flows that the server must leave out.
    pub fn deny_list(&self) -> Vec<Vec<u8>> {
        self.hidden.iter().flat_map(Sides::encode).collect()
    }

    /// Builds the flow filters from the parsed command line. Each flag after a `--not` becomes a
    /// separate filter that hides flows. All other flags combine into one filter that shows flows.
    fn read(matches: &ArgMatches) -> Result<Self, Error> {
        let flags = flags();

        // clap groups values by flag. Restore the command-line order, on which `--not` depends.
        let mut arguments = Vec::new();
        for flag in &flags {
            for (name, side) in flag.names() {
                for (position, value) in occurrences(matches, name) {
                    let filter = FilterArgument::Filter {
                        condition: &flag.condition,
                        side,
                        name,
                        value,
                    };
                    arguments.push((position, filter));
                }
            }
        }
        for (position, _) in occurrences(matches, NOT) {
            arguments.push((position, FilterArgument::Not));
        }
        arguments.sort_by_key(|(position, _)| *position);

        Self::from_arguments(arguments.into_iter().map(|(_, argument)| argument))
    }

    /// Builds the flow filters from flags in command-line order. Fails if a value is invalid, or if
    /// a `--not` is not directly followed by a filter.
    fn from_arguments<'a>(
        arguments: impl Iterator<Item = FilterArgument<'a>>,
    ) -> Result<Self, Error> {
        let mut filters = Self::default();
        let mut is_negated = false;
        for argument in arguments {
            let FilterArgument::Filter {
                condition,
                side,
                name,
                value,
            } = argument
            else {
                if is_negated {
                    return Err(invalid("--not: add a filter between two of them"));
                }
                is_negated = true;
                continue;
            };

            let sides = if std::mem::take(&mut is_negated) {
                filters.hidden.push(Sides::default());
                filters.hidden.last_mut().expect("it was added")
            } else {
                &mut filters.shown
            };
            let applied = sides.apply(condition, side, &value);
            applied.map_err(|reason| {
                invalid(format_args!("--{name}: invalid value {value:?}, {reason}"))
            })?;
        }
        if is_negated {
            return Err(invalid("--not: add a filter after it"));
        }

        for sides in filters.hidden.iter_mut().chain([&mut filters.shown]) {
            sides.apply_namespaces().map_err(invalid)?;
        }
        Ok(filters)
    }
}

impl Sides {
    /// Adds the condition of one flag to this flow filter.
    ///
    /// A flag that matches either side of a flow needs two `FlowFilter` messages: one restricts the
    /// source, and the other the destination. Other flags restrict both messages in the same way.
    /// Namespace flags are only collected here, and take effect in [`Self::apply_namespaces`].
    fn apply(&mut self, condition: &Condition, flag_side: FlagSide, value: &str) -> Outcome {
        match (condition, flag_side) {
            (Condition::Namespace, _) => {
                self.namespaces[flag_side as usize].0.push(value.to_owned());
                Ok(())
            }
            (
                Condition::Side {
                    source,
                    destination,
                },
                FlagSide::Either,
            ) => {
                let mirrored = self.mirrored.get_or_insert_with(|| self.primary.clone());
                source(&mut self.primary, value)?;
                destination(mirrored, value)
            }
            // The filter flag applies to the whole flow, only to its source, or only to its
            // destination. `set` writes the flag's value into a `FlowFilter` message.
            (
                Condition::Flow(set) | Condition::Side { source: set, .. },
                FlagSide::Either | FlagSide::Source,
            )
            | (
                Condition::Flow(set)
                | Condition::Side {
                    destination: set, ..
                },
                FlagSide::Destination,
            ) => {
                set(&mut self.primary, value)?;
                self.mirrored
                    .as_mut()
                    .map_or(Ok(()), |mirrored| set(mirrored, value))
            }
        }
    }

    fn apply_namespaces(&mut self) -> Outcome {
        let [either, source, destination] = &self.namespaces;
        for filter in [Some(&mut self.primary), self.mirrored.as_mut()]
            .into_iter()
            .flatten()
        {
            source.limit_source(filter)?;
            destination.limit_destination(filter)?;
        }

        if !either.0.is_empty() {
            let mirrored = self.mirrored.get_or_insert_with(|| self.primary.clone());
            either.qualify_names(mirrored)?;
            either.limit_destination(mirrored)?;
            either.qualify_names(&mut self.primary)?;
            either.limit_source(&mut self.primary)?;
        }
        Ok(())
    }

    fn encode(&self) -> impl Iterator<Item = Vec<u8>> {
        [Some(&self.primary), self.mirrored.as_ref()]
            .into_iter()
            .flatten()
            .map(Message::encode_to_vec)
    }
}

impl Args for Filters {
    /// Adds all flow filter flags, with their source and destination variants, and `--not`.
    fn augment_args(mut command: Command) -> Command {
        let not = Arg::new(NOT)
            .long(NOT)
            .help("Hide flows that match the next filter. It needs no value, and can be repeated")
            // Give `--not` an implicit value, so that clap records the position of each occurrence.
            // The position determines which filter is negated.
            .action(ArgAction::Append)
            .num_args(0..=1)
            .require_equals(true)
            .default_missing_value("true")
            .value_name("true")
            .help_heading(HEADING);

        for flag in flags() {
            for (name, flag_side) in flag.names() {
                let mut arg = Arg::new(name)
                    .long(name)
                    .help(flag.help(flag_side))
                    .action(ArgAction::Append)
                    .help_heading(HEADING);
                // A flag takes no value, a required value, or an optional value with a default.
                arg = match (flag.value, flag.implied) {
                    ("", implied) => arg.num_args(0).default_missing_value(implied),
                    (value, None) => arg.value_name(value),
                    (value, implied) => arg
                        .value_name(value)
                        .num_args(0..=1)
                        .require_equals(true)
                        .default_missing_value(implied),
                };
                if flag_side == FlagSide::Either {
                    arg = arg.short(flag.short);
                }
                command = command.arg(arg);
            }
        }
        command.arg(not)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for Filters {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, Error> {
        Self::read(matches)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), Error> {
        *self = Self::read(matches)?;
        Ok(())
    }
}

/// Returns the values of a flag, with their positions in the command line.
fn occurrences(matches: &ArgMatches, name: &str) -> Vec<(usize, String)> {
    let values = matches
        .get_many::<String>(name)
        .into_iter()
        .flatten()
        .cloned();
    matches
        .indices_of(name)
        .into_iter()
        .flatten()
        .zip(values)
        .collect()
}

fn invalid(reason: impl Display) -> Error {
    Error::raw(ErrorKind::ValueValidation, format!("{reason}\n"))
}

#[cfg(test)]
mod tests {
    use landbridge_api::hubble::flow::{EventTypeFilter, Verdict, Workload};

    use super::*;

    fn parse(args: &[&str]) -> Result<(Vec<FlowFilter>, Vec<FlowFilter>), String> {
        let command = Filters::augment_args(Command::new("observe"));
        let matches = command
            .try_get_matches_from([&["observe"], args].concat())
            .unwrap();
        let filters = Filters::from_arg_matches(&matches).map_err(|error| error.to_string())?;
        let decode = |list: Vec<Vec<u8>>| {
            list.iter()
                .map(|filter| FlowFilter::decode(&filter[..]).unwrap())
                .collect::<Vec<_>>()
        };
        Ok((decode(filters.allow_list()), decode(filters.deny_list())))
    }

    #[test]
    fn a_filter_for_both_sides_becomes_two_with_all_other_conditions() {
        let (shown, hidden) = parse(&[
            "--verdict",
            "dropped",
            "--pod",
            "shop/web",
            "--pod",
            "bank/",
            "--to-port",
            "80",
        ])
        .unwrap();
        let common = FlowFilter {
            verdict: vec![Verdict::Dropped.into()],
            destination_port: vec!["80".to_owned()],
            ..FlowFilter::default()
        };
        let pods = vec!["shop/web".to_owned(), "bank/".to_owned()];
        let expected = [
            FlowFilter {
                source_pod: pods.clone(),
                ..common.clone()
            },
            FlowFilter {
                destination_pod: pods,
                ..common
            },
        ];
        assert_eq!((&shown[..], &hidden[..]), (&expected[..], &[][..]));
        assert_eq!(parse(&[]).unwrap(), (vec![], vec![]));
    }

    /// Returns each filter as `sources > destinations`.
    fn names(args: &str) -> Vec<String> {
        let (shown, _) = parse(&args.split(' ').collect::<Vec<_>>()).unwrap();
        let text = |filter: FlowFilter| {
            let sources = [filter.source_pod, filter.source_service]
                .concat()
                .join(",");
            format!(
                "{sources} > {}",
                [filter.destination_pod, filter.destination_service]
                    .concat()
                    .join(",")
            )
        };
        shown.into_iter().map(text).collect()
    }

    #[test]
    fn a_namespace_applies_to_pods_and_services() {
        assert_eq!(names("-n shop"), ["shop/ > ", " > shop/"]);
        assert_eq!(names("-n shop --pod db"), ["shop/db > ", " > shop/db"]);
        assert_eq!(
            names("--service db -n shop -n bank"),
            ["shop/db,bank/db > ", " > shop/db,bank/db"]
        );
        assert_eq!(
            names("-n shop --pod a/shop/db"),
            ["a/shop/db > ", " > a/shop/db"]
        );
        assert_eq!(
            names("--from-namespace shop --to-namespace bank --to-pod db"),
            ["shop/ > bank/db"]
        );
        assert_eq!(
            names("-n shop --to-pod db"),
            ["shop/ > shop/db", " > shop/db"]
        );
    }

    #[test]
    fn some_flags_need_no_value() {
        assert_eq!(names("-A --pod db"), ["/db > ", " > /db"]);
        let (shown, hidden) = parse(&[
            "--reply",
            "-4",
            "--not",
            "--encrypted",
            "--to-workload",
            "Job/mail",
        ])
        .unwrap();
        let destination_workload = vec![Workload {
            name: "mail".to_owned(),
            kind: "Job".to_owned(),
        }];
        assert_eq!(
            shown,
            [FlowFilter {
                reply: vec![true],
                ip_version: vec![1],
                destination_workload,
                ..FlowFilter::default()
            }]
        );
        assert_eq!(
            hidden,
            [FlowFilter {
                encrypted: vec![true],
                ..FlowFilter::default()
            }]
        );
        assert_eq!(parse(&["--reply=false"]).unwrap().0[0].reply, [false]);
    }

    #[test]
    fn not_hides_flows_that_match_the_next_filter() {
        let args = [
            "--not",
            "--from-identity",
            "world",
            "--port",
            "53",
            "--not",
            "--type",
            "trace:to-stack",
        ];
        let (shown, hidden) = parse(&args).unwrap();
        assert_eq!(shown.len(), 2);
        let event = EventTypeFilter {
            r#type: 4,
            match_sub_type: true,
            sub_type: 3,
        };
        let expected = [
            FlowFilter {
                source_identity: vec![2],
                ..FlowFilter::default()
            },
            FlowFilter {
                event_type: vec![event],
                ..FlowFilter::default()
            },
        ];
        assert_eq!(hidden, expected);
    }

    #[test]
    fn an_error_names_the_flag_and_its_value() {
        for (args, expected) in [
            (
                &["--verdict", "maybe"][..],
                "--verdict: invalid value \"maybe\", use FORWARDED",
            ),
            (
                &["--type", "capture"],
                "--type: invalid value \"capture\", use drop",
            ),
            (
                &["-n", "bank", "--pod", "shop/db"],
                "shop/db is not in the namespace bank",
            ),
            (&["--tcp-flags", "SYN,X"], "use SYN, ACK"),
            (&["--port", "1", "--not"], "--not: add a filter after it"),
            (
                &["--not", "--not", "--port", "1"],
                "--not: add a filter between",
            ),
        ] {
            let error = parse(args).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
