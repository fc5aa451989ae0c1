//! Draws daily figures as SVG. A plot needs no script, and has its figures in a table.

use askama::Template;
use proto::admin::DailyFigure;

use super::show::ShowNumber as _;

/// The size of a plot's `viewBox`. The browser stretches it, so the labels are HTML.
const WIDTH: u64 = 1000;
const HEIGHT: u64 = 200;

/// Scales `value` linearly, so that `whole` maps to `full`.
pub(super) fn scale(value: u64, whole: u64, full: u64) -> u64 {
    u64::try_from(u128::from(value) * u128::from(full) / u128::from(whole.max(1))).unwrap_or(full)
}

/// A plot of one or more series that all end on the same day.
#[derive(Template)]
#[template(path = "plot.html")]
pub(super) struct Plot {
    title: String,
    series: Vec<(String, Vec<DailyFigure>)>,
    /// True if the figures are sizes, which are drawn as lines. Counts are drawn as bars.
    is_size: bool,
    /// The quota, which is drawn as a dashed line.
    limit: Option<u64>,
}

impl Plot {
    pub(super) fn of_counts(title: &str, figures: Vec<DailyFigure>) -> Plot {
        Plot {
            is_size: false,
            ..Plot::of_sizes(title, vec![(title.to_owned(), figures)], None)
        }
    }

    pub(super) fn of_sizes(
        title: &str,
        series: Vec<(String, Vec<DailyFigure>)>,
        limit: Option<u64>,
    ) -> Plot {
        Plot {
            title: title.to_owned(),
            series,
            is_size: true,
            limit,
        }
    }

    /// Returns the longest series, which has every day of the plot.
    fn days(&self) -> &[DailyFigure] {
        let all = self.series.iter().map(|(_, figures)| &figures[..]);
        all.max_by_key(|figures| figures.len()).unwrap_or_default()
    }

    fn values(&self) -> impl Iterator<Item = u64> {
        self.series
            .iter()
            .flat_map(|(_, figures)| figures)
            .map(|figure| figure.value)
    }

    /// Returns the maximum of the y axis. It is a round number, so that the label at half the height is round too.
    fn top(&self) -> u64 {
        let highest = self.values().chain(self.limit).max().unwrap_or(0).max(2);
        let unit = if self.is_size {
            1024_u64.pow(highest.ilog(1024))
        } else {
            1
        };
        let magnitude = unit * 10_u64.pow((highest / unit).ilog10());
        let steps = [1, 2, 4, 6, 8, 10].map(|step| magnitude.saturating_mul(step));
        steps
            .into_iter()
            .find(|top| *top >= highest)
            .unwrap_or(highest)
    }

    fn text(&self, value: &u64) -> String {
        if self.is_size {
            value.size()
        } else {
            value.to_string()
        }
    }

    fn y(&self, value: &u64) -> u64 {
        HEIGHT - scale(*value, self.top(), HEIGHT)
    }

    /// Returns the left edge, the width and the height of each bar, with its figure.
    fn bars(&self) -> Vec<(f64, f64, u64, &DailyFigure)> {
        let (days, top) = (self.days(), self.top());
        let step = WIDTH as f64 / days.len() as f64;
        let all = (0_u32..).zip(days).filter(|(_, figure)| figure.value > 0);
        let bar = |(at, figure): (u32, _)| {
            let figure: &DailyFigure = figure;
            (
                (f64::from(at) + 0.1) * step,
                0.8 * step,
                scale(figure.value, top, HEIGHT).max(2),
                figure,
            )
        };
        all.map(bar).collect()
    }

    /// Returns the `points` of a series' line. A single day is drawn across its whole width.
    fn line(&self, figures: &[DailyFigure]) -> String {
        let (count, top) = (self.days().len() as u64, self.top());
        let points = (count - figures.len() as u64..)
            .zip(figures)
            .flat_map(|(at, figure)| {
                let xs = if figures.len() == 1 {
                    vec![scale(at, count, WIDTH), WIDTH]
                } else {
                    vec![scale(at, count - 1, WIDTH)]
                };
                xs.into_iter()
                    .map(move |x| format!("{x},{}", HEIGHT - scale(figure.value, top, HEIGHT)))
            });
        Vec::from_iter(points).join(" ")
    }

    /// Returns the table's rows, newest first.
    fn rows(&self) -> Vec<(&str, Vec<String>)> {
        let cell = |figures: &[DailyFigure], age| {
            figures
                .iter()
                .nth_back(age)
                .map_or("–".to_owned(), |figure| self.text(&figure.value))
        };
        let row = |(age, day): (usize, _)| {
            let day: &DailyFigure = day;
            (
                day.date.as_str(),
                self.series
                    .iter()
                    .map(|(_, figures)| cell(figures, age))
                    .collect(),
            )
        };
        self.days().iter().rev().enumerate().map(row).collect()
    }
}

impl askama::filters::HtmlSafe for Plot {}

#[cfg(test)]
mod tests {
    use super::*;

    fn figures(values: &[u64]) -> Vec<DailyFigure> {
        let figure = |(day, value): (u8, &u64)| DailyFigure {
            date: format!("2027-01-0{day}"),
            value: *value,
        };
        (1..).zip(values).map(figure).collect()
    }

    #[test]
    fn the_axis_ends_at_a_round_number_above_every_value_and_the_quota() {
        let tops = [0, 3, 100, 101, u64::MAX]
            .map(|value| Plot::of_counts("Pulls", figures(&[value])).top());
        assert_eq!(tops, [2, 4, 100, 200, u64::MAX]);
        let sizes = Plot::of_sizes(
            "Size",
            vec![("a".to_owned(), figures(&[5]))],
            Some(150 << 20),
        );
        assert_eq!(sizes.top(), 200 << 20);
    }

    #[test]
    fn a_younger_series_starts_later_and_ends_on_the_same_day() {
        let series = [("old", figures(&[0, 5, 10])), ("<new>", figures(&[5, 10]))];
        let plot = Plot::of_sizes(
            "Size",
            series.map(|(name, all)| (name.to_owned(), all)).to_vec(),
            None,
        );
        assert_eq!(plot.line(&plot.series[0].1), "0,200 500,100 1000,0");
        assert_eq!(plot.line(&plot.series[1].1), "500,100 1000,0");
        assert_eq!(
            plot.rows()[2],
            ("2027-01-01", vec!["0 B".to_owned(), "–".to_owned()])
        );
        assert!(!plot.render().unwrap().contains("<new>"));
    }
}
