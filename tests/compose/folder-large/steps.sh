# A project folder of the size that a small site has.
set -eu

mkdir -p data/many
seq 3000000 >data/large
(cd data/many && seq 2100 | xargs touch)
up
inside app <<'END'
see "a file of over 20 MB" sh -c 'cksum </data/large'
see "a folder of 2,100 files" sh -c 'ls /data/many | wc -l'
END
