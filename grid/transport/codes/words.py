"""The words of short codes.

Any two words are at least three edits apart. One or two wrong keys therefore never turn a word into
another one, and the typo is noticed before it costs the code's only guess.

The words come from the "EFF Short Wordlist 2.0" by the Electronic Frontier Foundation
(https://www.eff.org/dice), under the licence CC BY 3.0 US
(https://creativecommons.org/licenses/by/3.0/us/). This is a selection: it leaves out words of more
than seven letters, and some brands, unkind words and words that are hard to spell.

The list must not change, because the two machines may run different releases.
"""

from typing import Final

_TEXT: Final = """
abdomen abiding abyss academy acetone acid acquire acrobat actress aerosol afloat afraid again
agency agitate ajar alchemy alfalfa algae aliens almanac already also always amiable amnesty anagram
anchor android animal anklet answer anxiety aorta apple apricot arena ascend aseptic ashamed asleep
atlas atom attic avenue aviator avocado awhile awkward awning awoke bagpipe bakery bamboo banana
basket blade blender blimp blouse blurred bobcat body boiler bonnet boots bottle breath broom
brushes buckle buffalo bunny buzzard cabin cactus cage camera capsule carrot cashew caviar cedar
celery cement census chimney chrome circle clay clock cobweb coconut copier cornea cotton couch
coyote crib crumble crystal cubical cuddly cuisine culprit cup curry cushion cuticle cyclist cypress
dagger dairy dawn daytime dazzler dealer debris decal defrost degree dentist depot desktop device
diamond digit dilated dimple dioxide diploma ditto doctor dodge doll dorsal double dozed dresser
drum dryer dugout duplex durable dustpan dutiful duvet earlobe easel ebook eclipse edged editor
effects eggnog elastic elbow elderly elk elusive elves emerald emperor emulate energy engine enhance
envoy enzyme erratic essay etching eternal ethics exam excerpt exhale exist explode fabric factory
faded falcon family fanfare fasten faucet federal feline femur fence ferret fiddle fillet fixture
flight florist focus foggy fondue fossil fox freeway fridge fruit gadget gangway garlic gearbox
gecko gem gerbil gesture getaway geyser gimmick giraffe gizmo glasses gleeful glisten glove glucose
goggles gong gooey gosling gothic gourmet grape grill guitar gumdrop gusto gymnast habitat haggard
haiku halogen hardhat hastily haughty hefty helmet herbs hexagon hubcap huff human hunter hushing
hybrid hydrant icepack icing iconic idly igloo iguana imaging imprint iodine irksome iron island
isotope ivory jaguar janitor jarring jasmine jazz jealous jeep jelly jersey jiffy jigsaw jogging
journal jovial juggle juice jukebox juror karate kayak kennel ketchup kimono kingdom kiosk kite
kneecap koala krypton ladder lantern laptop latch laundry leisure lemon length leopard lettuce
levers library lilac lint lioness liquid litter lizard llama luggage lullaby lyrics maestro mammal
mango marbles maximum modify movie mower mudflow mule mummy mundane mural mustard myriad myth nail
napkin natives nearest nebula nectar neither nemesis nephew nest netting neuron niece nirvana
nuclear nugget nullify numbing nursery nylon oasis oat object obtain obvious oceanic octopus ocular
office older onion onstage onward onyx opera optical osmosis ostrich ought ovation oven owlish
oxford oxidize oxygen oyster ozone padlock pageant palm paprika patio pauper pebble pelican penguin
pewter plank pledge plotted plug plywood poetic pogo poking poncho popcorn poultry prairie pretzel
prune pry pucker pueblo pulley pumpkin puppy purse pushup putt puzzle pyramid python quilt quote
radish ragweed rarity rebuilt receipt reentry relic remote reopen request rerun reunion rewrite
rhino rhyme ribbon riches ridden rimmed riptide riskily roamer robe rocket royal rubber rugby ruined
rummage running rupture saffron samurai sardine sassy satchel sauna scarf scooter senator septum
serpent sesame settler shack shelf shirt shovel shrimp shuttle shyness sibling siesta silicon
singles sitcom sixfold sizable skies skulk sled sloth smitten smudge sniff sphinx spider sponge
sprout spur statue student stylus suave subway suction suds sugar surfer sushi swan sword taco
tadpole takeout tamale tanned tattoo tavern thaw thimble thorn throat thumb tiara tidbit tiger timid
tinsel tirade tissue tractor tree tripod trucks tryout tuesday tugboat tulip turtle tusk tuxedo
twins umpire uncle unhinge unknown unpaved unroll untied unusual unzip upbeat update upfront upgrade
upkeep upload upright uptown upwind uranium urban urchin urgent usher utensil utility utmost utopia
vacuum varied vehicle vendor veteran village vinegar violin visor vogue voucher voyage waffle wagon
wakeup walrus wasp water waving wheat whisper wick wielder wildcat wipeout wired wrangle xerox yacht
yard yield yodel zebra zillion zipping zodiac zombie
"""
WORDS: Final = tuple(_TEXT.split())
