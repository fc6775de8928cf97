//! Bar charts: a panel for each case, with a bar for each peer.

use plotters::coord::Shift;
use plotters::prelude::*;

const WIDTH: u32 = 820;
const ROW_HEIGHT: u32 = 20;
/// Room for a panel's caption and margins.
const HEAD_HEIGHT: u32 = 60;
const FONT: (&str, u32) = ("sans-serif", 14);

type Drawn = Result<(), DrawingAreaErrorKind<std::io::Error>>;

/// The chart of one case.
#[derive(Debug)]
pub(crate) struct Panel {
    /// Name of the case.
    pub(crate) title: String,
    /// The unit, and whether more or less is better.
    pub(crate) unit: &'static str,
    pub(crate) bars: Vec<Bar>,
}

/// The bar of one peer.
#[derive(Debug)]
pub(crate) struct Bar {
    pub(crate) name: &'static str,
    pub(crate) value: f64,
    /// The formatted value.
    pub(crate) text: String,
}

/// Draws the panels in two columns.
pub(crate) fn draw(title: &str, panels: &[Panel]) -> String {
    let most = panels
        .iter()
        .map(|panel| panel.bars.len())
        .max()
        .unwrap_or(0);
    let rows = panels.len().div_ceil(2);
    let height = rows as u32 * (HEAD_HEIGHT + most as u32 * ROW_HEIGHT) + ROW_HEIGHT;
    let mut svg = String::new();
    let mut draw = || -> Drawn {
        let page = SVGBackend::with_string(&mut svg, (WIDTH, height)).into_drawing_area();
        page.fill(&WHITE)?;
        let areas = page.titled(title, FONT)?.split_evenly((rows, 2));
        (panels.iter().zip(&areas)).try_for_each(|(panel, area)| panel.draw(area, most))?;
        page.present()
    };
    draw().expect("a string takes any picture");
    svg
}

impl Panel {
    /// Leaves room for `rows` bars, so that they are equally thick in all panels.
    fn draw(&self, area: &DrawingArea<SVGBackend<'_>, Shift>, rows: usize) -> Drawn {
        let ends = self.bars.iter().map(|bar| bar.value);
        let longest = ends.fold(f64::MIN_POSITIVE, f64::max);
        // The names stand before zero, and the values behind the bars.
        let (left, right) = (-0.55 * longest, 1.35 * longest);
        let mut chart = ChartBuilder::on(&area.titled(&self.title, FONT)?)
            .caption(self.unit, FONT)
            .margin(6)
            .build_cartesian_2d(left..right, rows as f64..0.0)?;
        for (top, bar) in (0..).map(f64::from).zip(&self.bars) {
            let colour = match bar.name {
                "ours" => RGBColor(9, 105, 218).filled(),
                "raw" => BLACK.into(),
                _ => RGBColor(175, 184, 193).filled(),
            };
            chart.draw_series([Rectangle::new([(0.0, top), (bar.value, top + 0.7)], colour)])?;
            chart.draw_series([
                Text::new(display_name(bar.name).to_owned(), (left, top), FONT),
                Text::new(bar.text.clone(), (bar.value + 0.03 * longest, top), FONT),
            ])?;
        }
        Ok(())
    }
}

/// Returns the name of a peer in pictures.
fn display_name(peer: &'static str) -> &'static str {
    match peer {
        "ours" => "this library",
        "raw" => "limit",
        "published" => "alkdev/alkstore",
        peer => peer,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_bar_has_its_name_and_value() {
        let bars = [("ours", 90.0), ("raw", 100.0), ("published", 7.0)].map(|(name, value)| Bar {
            name,
            value,
            text: format!("<{value}"),
        });
        let (title, unit, bars) = ("send".to_owned(), "per second", bars.into());
        let svg = draw("SQLite", &[Panel { title, unit, bars }]);
        for text in ["this library", "limit", "&lt;90", "&lt;7", "per second"] {
            assert!(svg.contains(text), "{text}: {svg}");
        }
    }
}
