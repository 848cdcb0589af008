//! Kafka's configurations of brokers as options: `log.retention.ms` is `--log-retention-ms`. `CONFIG_DEFS` has them all.

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Args, Command, FromArgMatches};

use crate::metadata::config_defs::{CONFIG_DEFS, ConfigDef, Effect};
use crate::metadata::configs::Given;

/// The configurations that were given.
#[derive(Clone, Debug, Default)]
pub struct ConfigOptions(pub Given);

/// The configurations that have an effect, with their names.
fn all() -> impl Iterator<Item = (&'static str, &'static ConfigDef)> {
    let all = CONFIG_DEFS.iter().filter(|def| matches!(def.effect, Effect::Has(_)));
    all.filter_map(|def| Some((def.broker?, def)))
}

fn option((name, def): (&'static str, &'static ConfigDef)) -> Arg {
    let values = def.values_of(name);
    let check = move |value: &str| {
        let wrong = || format!("it can be {}", values.in_words());
        values.contain(value).then(|| value.to_owned()).ok_or_else(wrong)
    };
    Arg::new(name)
        .long(name.replace('.', "-"))
        .value_name("VALUE")
        .default_value(def.default)
        .allow_negative_numbers(true)
        .value_parser(check)
        .help(def.effect.in_words())
        .help_heading("Kafka's configurations of brokers, most of them defaults for topics")
}

impl Args for ConfigOptions {
    fn augment_args(command: Command) -> Command {
        command.args(all().map(option))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for ConfigOptions {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let given = all().filter_map(|(name, _)| {
            let is_given = matches.value_source(name) == Some(ValueSource::CommandLine);
            let value = matches.get_one::<String>(name).filter(|_| is_given)?;
            Some((name.to_owned(), value.clone()))
        });
        Ok(Self(given.collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0.extend(Self::from_arg_matches(matches)?.0);
        Ok(())
    }
}
