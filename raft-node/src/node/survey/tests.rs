//! Tests of the survey, with scripted responses.
