SELECT id FROM a ORDER BY id DESC LIMIT 7 OFFSET 31
SELECT id FROM a ORDER BY k DESC, id OFFSET 110
SELECT count(*) FROM (SELECT * FROM a WHERE v > 2 LIMIT 17 OFFSET 3)
SELECT count(*) FROM (SELECT a.id FROM a JOIN b USING (k) LIMIT 13)
SELECT count(*) FROM (SELECT b.id FROM b LEFT JOIN a USING (k) LIMIT 13)
SELECT count(*) FROM (SELECT DISTINCT k FROM a LIMIT 3)
SELECT count(DISTINCT r) FROM (SELECT random() + max(v + 1) r FROM b), a
SELECT count(DISTINCT x.id) FROM (SELECT id FROM b WHERE v >= 0 LIMIT 1) x, a
SELECT count(DISTINCT concat(now(), id * 0)) FROM a
SELECT k, max(id) m FROM a GROUP BY k ORDER BY m DESC LIMIT 3
SELECT k, count(*), count(DISTINCT s), avg(v), median(v * 1.0), stddev(v), sum(v) FILTER (WHERE s = 's1') FROM a GROUP BY k
SELECT k, s, grouping(k), sum(v) FROM a GROUP BY CUBE (k, s)
SELECT k, count(*) FROM a WHERE id + v < 0 GROUP BY ROLLUP (k)
SELECT k, array_agg(id ORDER BY id DESC), string_agg(s, ',' ORDER BY id) FROM a GROUP BY k
SELECT array_agg(id ORDER BY v, id) FROM a
SELECT DISTINCT ON (k) k, id FROM a ORDER BY k, id DESC
SELECT count(*), sum(v) FROM a WHERE id + v < 0
SELECT count(*), min(id) FROM a
SELECT count(*) FROM a, b
SELECT a.id, b.id FROM b LEFT JOIN a ON a.k = b.k AND a.v > b.v
SELECT a.id, b.id FROM a LEFT JOIN b ON a.k = b.k
SELECT a.id, b.id FROM a FULL JOIN b ON a.k = b.k
SELECT a.id, b.id FROM a FULL JOIN b ON a.k > b.k + 3
SELECT a.id, b.id FROM a LEFT JOIN b ON a.k > b.k + 3
SELECT a.id, b.id FROM b LEFT JOIN a ON a.k IS NOT DISTINCT FROM b.k
SELECT g.k, count(*) FROM b LEFT JOIN (SELECT k, s FROM a GROUP BY k, s) g ON g.k = b.v GROUP BY g.k
SELECT k, count(*) FROM a FULL JOIN b USING (k) GROUP BY k
SELECT * FROM a x JOIN a y ON x.id = y.v
SELECT a.id, e.id FROM a LEFT JOIN e USING (k)
SELECT id FROM a WHERE k NOT IN (SELECT k FROM b)
SELECT id FROM b WHERE k NOT IN (SELECT k FROM a WHERE k IS NOT NULL)
SELECT id FROM a WHERE k NOT IN (SELECT k FROM e)
SELECT id FROM a WHERE k NOT IN (SELECT k FROM b) OR id = 3
SELECT id FROM a WHERE k NOT IN (SELECT k FROM b WHERE b.v = a.v)
SELECT id FROM a WHERE k NOT IN (SELECT k FROM b WHERE b.v > a.v)
SELECT id FROM b WHERE NOT EXISTS (SELECT 1 FROM a WHERE a.k = b.k AND a.v <> b.v)
SELECT id FROM b WHERE EXISTS (SELECT 1 FROM a WHERE a.k = b.k) OR v = 1
SELECT id FROM a WHERE k IN (SELECT k FROM b) OR v = 1
SELECT id FROM a WHERE v > ALL (SELECT v FROM b WHERE v < 4)
SELECT id, (SELECT count(*) FROM a WHERE a.k = b.k) FROM b
SELECT id, (SELECT v FROM b WHERE id = 3) x, (SELECT v FROM e) y FROM a
SELECT id FROM a WHERE v > (SELECT avg(v) FROM b)
SELECT k FROM a UNION SELECT v FROM b UNION ALL SELECT 1
SELECT k, sum(n) FROM (SELECT k, count(*) n FROM a GROUP BY k UNION ALL SELECT k, count(*) FROM b GROUP BY k) GROUP BY k
SELECT 'a' t, id FROM a UNION ALL SELECT 'b', id FROM b ORDER BY t DESC, id LIMIT 40
SELECT t, id, rank() OVER (ORDER BY t, v) FROM (SELECT 1 t, * FROM a UNION ALL SELECT 2, * FROM b)
(SELECT id FROM a ORDER BY id LIMIT 3) UNION ALL (SELECT id FROM b ORDER BY id DESC LIMIT 2)
SELECT k FROM b EXCEPT SELECT k FROM a
SELECT k, s FROM a INTERSECT SELECT k, s FROM b
SELECT id, row_number() OVER (ORDER BY v, id), sum(v) OVER (), lag(v) OVER (PARTITION BY k ORDER BY id) FROM a
SELECT id, sum(v) OVER (ORDER BY id ROWS 2 PRECEDING) x, lag(v) OVER (ORDER BY id DESC) y FROM a
SELECT id, lead(v) OVER (ORDER BY id) x, first_value(v) OVER (ORDER BY id DESC) y, nth_value(v, 2) OVER (ORDER BY id DESC) z FROM a
SELECT id, lead(v) OVER (ORDER BY id DESC) x, lag(v, 2) OVER (ORDER BY id) y FROM a
SELECT id, lag(k IGNORE NULLS) OVER (ORDER BY id), count(DISTINCT v) OVER (PARTITION BY s) FROM a
SELECT id, sum(v) FILTER (WHERE k > 3) OVER (PARTITION BY s ORDER BY id) FROM a
SELECT id, sum(v) OVER (PARTITION BY k ORDER BY id) FROM a WHERE k = 3
SELECT id, count(*) OVER (PARTITION BY k ORDER BY day RANGE INTERVAL '9 days' PRECEDING) FROM a
SELECT id FROM a QUALIFY row_number() OVER (PARTITION BY k ORDER BY id DESC) <= 2
SELECT id, lead(id, 2) OVER (ORDER BY id) FROM a ORDER BY id LIMIT 5
SELECT k, count(*) FROM (SELECT * FROM a ORDER BY k, id LIMIT 50) GROUP BY k ORDER BY k
SELECT array_agg(id ORDER BY id DESC) FROM (SELECT * FROM a ORDER BY id LIMIT 9)
SELECT x, count(*) FROM (SELECT unnest([k, v]) x FROM a) GROUP BY x
SELECT {'k': k} x, substr(s, 2), count(*) FROM a GROUP BY 1, 2
SELECT id, word FROM (VALUES (1, 'one'), (99, 'many')) t(n, word) LEFT JOIN a ON k = n
SELECT n, count(id) FROM generate_series(0, 20) t(n) LEFT JOIN a ON k = n GROUP BY n
WITH RECURSIVE r AS (SELECT id FROM a WHERE id = 1 UNION ALL SELECT a.id FROM a JOIN r ON a.id = r.id * 2) SELECT * FROM r
SELECT count(*) FROM a WHERE v / 100.0 BETWEEN 0.06 - 0.01 AND 0.06 + 0.01
SELECT * FROM e
SELECT * FROM (SELECT k, id FROM b) x LEFT JOIN (SELECT k, v FROM a) y USING (k)
SELECT k FROM b LEFT JOIN a USING (k)
SELECT k FROM a RIGHT JOIN b USING (k)
SELECT id, lag(v, 2, -1) OVER (ORDER BY id DESC NULLS FIRST) x, lead(v) OVER (ORDER BY id) y FROM a
SELECT id, nth_value(v, 2) OVER (ORDER BY id DESC NULLS FIRST) x, nth_value(v, 2) OVER (ORDER BY id) y FROM a
SELECT id, first_value(v) OVER (ORDER BY id DESC NULLS FIRST) x, sum(v) OVER (ORDER BY id) y, last_value(v) OVER (ORDER BY id) z FROM a
SELECT id, lag(v, 2, -1) OVER w, ntile(3) OVER w, nth_value(v, 3) OVER w, count(DISTINCT v) OVER w FROM a WINDOW w AS (PARTITION BY s ORDER BY id)
SELECT id, count(DISTINCT v) OVER (PARTITION BY k) FROM a
SELECT k, array_agg(id ORDER BY id DESC NULLS FIRST), array_agg(v ORDER BY id) FROM a GROUP BY k
SELECT k, string_agg(s, '' ORDER BY id DESC NULLS FIRST), array_agg(v ORDER BY id) FROM a GROUP BY k
SELECT array_agg(id ORDER BY id DESC NULLS FIRST) FROM (SELECT * FROM a ORDER BY id LIMIT 9)
SELECT id, s ILIKE 'S1', s ~ 's[12]', try_cast(s AS int), k NOT IN (1, 2, 3, NULL), v << 2, -v, extract(dow FROM day), s || k FROM a
SELECT id FROM a WHERE 99 NOT IN (SELECT k FROM b)
SELECT sum(v) OVER (ORDER BY id), count(*) OVER () FROM a WHERE id + v < 0
SELECT id FROM (SELECT id FROM a ORDER BY v, id) LIMIT 5
SELECT k, id, v FROM (SELECT * FROM (SELECT k, id FROM b) y LEFT JOIN (SELECT k, v FROM a) x USING (k))
SELECT * FROM (SELECT k, id FROM b) x NATURAL FULL JOIN (SELECT k, v FROM a) y ORDER BY k, id, v
SELECT * FROM (SELECT k, id FROM b) x LEFT JOIN (SELECT k, v FROM a) y USING (k) ORDER BY x.k, id, v
SELECT b.k, count(a.id) FROM b LEFT JOIN a USING (k) GROUP BY b.k
SELECT id FROM a WHERE NOT (k IN (SELECT k FROM b) AND id > 3)
SELECT id FROM a WHERE NOT (k IN (SELECT k FROM b WHERE b.v = a.v))
SELECT id FROM a WHERE (k IN (SELECT k FROM b)) IS NULL
SELECT id FROM a WHERE k NOT IN (SELECT k FROM a WHERE k < 5) OR id = 3
SELECT z FROM (SELECT k + 1 z FROM a) WHERE z > ALL (SELECT k z FROM b WHERE k < 9)
SELECT a.id, b.v AS w FROM a LEFT JOIN b ON a.k = b.k AND b.v = 1 ORDER BY w, a.id
SELECT a.id, count(*) OVER (PARTITION BY c) FROM a LEFT JOIN (SELECT k, 'x' c FROM b) x ON a.k = x.k
SELECT a.id, b.v FROM a LEFT JOIN b ON a.k=b.k AND b.v>7 ORDER BY 2,1
SELECT x.id, n FROM (SELECT * FROM b WHERE v < 3) x JOIN (SELECT k, count(*) n FROM a GROUP BY k) g ON x.k IS NOT DISTINCT FROM g.k
SELECT x.id, n FROM (SELECT * FROM b WHERE v < 3) x JOIN (SELECT k, count(*) n FROM a GROUP BY ROLLUP (k)) g ON x.k IS NOT DISTINCT FROM g.k
SELECT x.id, n FROM (SELECT * FROM b WHERE v < 3) x RIGHT JOIN (SELECT k, count(*) n FROM a GROUP BY k) g ON x.k = g.k
SELECT x.id, g.k FROM (SELECT * FROM b WHERE v < 3) x LEFT JOIN (SELECT k, count(*) n FROM a GROUP BY k) g ON x.id = g.n
SELECT x.id, g.v FROM (SELECT * FROM b WHERE v < 3) x JOIN (SELECT id, v FROM a ORDER BY v DESC, id LIMIT 90) g ON x.id = g.id
SELECT x.id, n FROM (SELECT * FROM b WHERE v < 3) x JOIN (SELECT id, count(*) OVER (PARTITION BY v) n FROM a) g ON x.id = g.id
SELECT x.id, n FROM (SELECT * FROM b WHERE v < 3) x JOIN (SELECT b.s, a.v, count(*) n FROM b JOIN a USING (k) GROUP BY 1, 2) g ON x.s = g.s AND x.v = g.v
WITH g AS (SELECT id, sum(v) n FROM a GROUP BY id) SELECT g.id, n FROM (SELECT * FROM b WHERE v < 3) x JOIN g ON x.id = g.id UNION ALL SELECT * FROM g
SELECT id FROM a WHERE v BETWEEN 1 AND 7 AND NOT k IS DISTINCT FROM v + 1 AND id > 3 OR s IS NOT DISTINCT FROM NULL AND v = 2
SELECT id, (k > 2) IS DISTINCT FROM CASE WHEN k IS DISTINCT FROM 1 OR v = 1 THEN true END AND v > 4 AS x FROM a
SELECT a.id, b.v FROM a LEFT JOIN b ON a.k = b.k AND b.v IN (1) ORDER BY 2, 1
SELECT b.v, b.s, count(*) FROM a LEFT JOIN b ON a.k = b.k AND b.v BETWEEN 1 AND 1 GROUP BY 1, 2
WITH j AS (SELECT a.id, c FROM a LEFT JOIN (SELECT k, 'x' c FROM b) x ON a.k = x.k) SELECT * FROM j ORDER BY c, id
SELECT id FROM a WHERE EXISTS (SELECT count(*) FROM b WHERE b.k = a.k)
SELECT id, EXISTS (SELECT DISTINCT id * 0 FROM b OFFSET 1) AS e FROM a
SELECT id FROM a WHERE 0 IN (SELECT count(*) FROM b WHERE b.k = a.k)
SELECT id FROM a WHERE NOT (k IN (1, 2) AND k IN (3, 4))
SELECT id FROM a WHERE k NOT IN (1, 2, 5, 7) OR k NOT IN (3, 4, 8, 9)
SELECT a.id FROM a JOIN b ON a.k = b.k ORDER BY b.id DESC, -a.id LIMIT 20
SELECT k, a.id, b.id, c.id FROM a FULL JOIN b USING (k) FULL JOIN b c USING (k) WHERE k > 8
SELECT -(v + 1), (v + 1) * 2 - 1, sum(id + v + 1) + 1 FROM a GROUP BY v + 1
FROM a JOIN b USING (k) SELECT a.id, b.id WHERE b.v > 2
SELECT id FROM a SEMI JOIN b USING (k) ANTI JOIN b c ON a.v = c.id
SELECT a.id, n FROM a LEFT JOIN (b JOIN (SELECT id n FROM b) c ON v = n) ON a.id = b.id
SELECT id, CASE WHEN v > 2 THEN v ELSE 0.5 END FROM b UNION ALL SELECT 0.5, 1
SELECT id, k IN (SELECT k FROM b), k NOT IN (SELECT k + 1 FROM b WHERE b.v = a.v), EXISTS (SELECT 1 FROM b WHERE b.k > a.k) FROM a
SELECT id, v > ALL (SELECT k FROM b WHERE b.s = a.s), v <> ANY (SELECT v FROM b WHERE b.id = a.id) FROM a
SELECT id, (SELECT sum(v) FROM b WHERE b.day <= a.day OR a.k IS NULL) FROM a
SELECT id, (SELECT s FROM b WHERE b.id = a.k), (SELECT v FROM b WHERE b.k = a.k ORDER BY day DESC LIMIT 1) FROM a
SELECT id, (SELECT count(*) FROM b WHERE b.k = a.k HAVING count(*) <> 2) FROM a
SELECT id FROM b WHERE (SELECT 1 FROM a WHERE id + v < 0) IS NULL
SELECT DISTINCT ON (a.v) a.v AS x, b.id + 0.5 AS y FROM a LEFT JOIN b USING (k) ORDER BY a.v, x DESC, y
SELECT k, 1, count(*) FROM a GROUP BY ALL HAVING k > 3
SELECT DISTINCT (k > 3) IS NOT TRUE FROM a
SELECT id, count(*) OVER (PARTITION BY abs(k) < 3), bool_and(v > 1) OVER (ORDER BY id ROWS 2 PRECEDING), sum(DISTINCT v) OVER (ORDER BY id ROWS 9 PRECEDING) FROM a
SELECT count(*) FROM a GROUP BY ROLLUP ((id + v) % 3)
SELECT a.id FROM a LEFT JOIN b USING (k) WHERE a.day - b.day = 5
SELECT id, ceil(CAST(v + 1.5 AS DECIMAL(3, 1)) * 10), round(CAST(v / 4.0 AS DECIMAL(9, 4)), 1) > CAST(k AS DECIMAL(9, 4)) FROM b
SELECT id, ifnull(day, DATE '2020-01-01') - day FROM b
SELECT v, count(*) FROM a WHERE v = 1 GROUP BY ROLLUP (v) ORDER BY v NULLS FIRST, 2
SELECT c, count(*) OVER (PARTITION BY c) FROM (SELECT 'x' c FROM a) GROUP BY CUBE (c) ORDER BY c DESC NULLS FIRST
SELECT id FROM a ORDER BY abs(try_cast(s AS INT)), -CAST(v AS DECIMAL(5, 2)) * k, id
SELECT id AS x FROM a WHERE 1 = 0 UNION (SELECT v FROM b ORDER BY id LIMIT 5)
SELECT -CASE WHEN v > 2 THEN row_number() OVER (ORDER BY id) ELSE 0.5 END FROM b
SELECT * FROM (SELECT 'a' t, count(*) n FROM a UNION ALL SELECT 'b', count(*) FROM b) WHERE t = 'b'
WITH c AS (SELECT count(*) n FROM b) SELECT id FROM a WHERE -1 IN (SELECT 5 FROM c)
SELECT count(*) FROM (SELECT DISTINCT CASE WHEN v > 1 THEN 'NaN'::DOUBLE ELSE v END x FROM a ORDER BY x LIMIT 9)
SELECT s, count(*) FROM a GROUP BY ROLLUP (s) HAVING (SELECT min(v) FROM b) > 3 AND count(*) >= 0
SELECT k, count(*) FROM a GROUP BY ROLLUP (k) HAVING k IN (SELECT k FROM b) OR grouping(k) = 1
SELECT count(*) FROM a JOIN b ON a.k = b.k JOIN b c ON b.s IS NOT DISTINCT FROM c.s
SELECT count(*) FROM a JOIN b ON a.k IS NOT DISTINCT FROM b.k JOIN b c ON b.id = c.id
SELECT count(*) FROM a JOIN b ON a.day IS NOT DISTINCT FROM b.day WHERE a.s = b.s
SELECT max(id) FROM a HAVING (SELECT max(s) FROM b) NOT LIKE '%'
SELECT * FROM (SELECT k, count(*) n FROM a GROUP BY CUBE (k)) WHERE (SELECT min(v) FROM b) > 3
SELECT * FROM (SELECT k, count(*) n FROM a GROUP BY CUBE (k)) ORDER BY n DESC, k LIMIT 3
SELECT count(a.id) FROM b RIGHT JOIN a ON b.k = a.id WHERE b.id IS NULL
SELECT count(a.id) FROM a LEFT JOIN b ON b.k = a.id WHERE b.id IS NULL
SELECT count(*) FROM b RIGHT JOIN a ON b.k = a.id WHERE a.v > 1 AND a.s IS DISTINCT FROM b.s
SELECT id FROM a WHERE EXISTS (SELECT 1 FROM b JOIN b c ON b.k = c.v WHERE b.id = a.id OR b.s <> c.s AND c.id = a.k)
SELECT id FROM a WHERE (k > 2 AND false) NOT IN (SELECT k > 100 OR NULL FROM b)
SELECT id FROM a WHERE coalesce(99, k) NOT IN (SELECT k FROM b)
SELECT id FROM a WHERE (k > 2) NOT IN (SELECT v > 100 FROM b)
SELECT id, (id::UBIGINT + CAST(v::DECIMAL(4, 1) AS INTEGER)) // 2 FROM b
SELECT id, CASE v::DECIMAL(4, 1) WHEN 1 THEN id::UBIGINT ELSE -id END // 2 FROM b
SELECT id, sum(id::UBIGINT - v) OVER (ORDER BY id::DECIMAL(4, 1)) // 2 FROM b
WITH w AS (SELECT k FROM b) SELECT id, len([id, (SELECT max(k) FROM w)]) FROM a
