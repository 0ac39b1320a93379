CREATE TABLE IF NOT EXISTS entries (title text);
CREATE OR REPLACE VIEW edition AS SELECT 'first' AS name;
